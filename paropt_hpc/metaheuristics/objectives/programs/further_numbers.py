"""The numbers that a search records of a program beside its result."""

import logging
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, TypeAlias

from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.number_format import Comma
from paropt_hpc.metaheuristics.objectives.extra_outputs import Extras
from paropt_hpc.metaheuristics.objectives.programs.input_deck import is_inside, normal
from paropt_hpc.metaheuristics.objectives.programs.result_parser import ResultReader

_log = logging.getLogger(__name__)
_SELECTORS = ("label", "pattern", "json_key")
_RESERVED = ("value", "constraints")

#: labels; or by name a label, or a table with one of label, pattern and json_key, and an output
Wanted: TypeAlias = str | Sequence[str] | Mapping[str, str | Mapping[str, str]]


class FurtherNumbers:
    """Reads the `wanted` numbers, by default in the file `output` of an evaluation's folder."""

    def __init__(self, wanted: Wanted, output: Path, comma: Comma | None) -> None:
        if not isinstance(wanted, Mapping):
            wanted = {label: label for label in ([wanted] if isinstance(wanted, str) else wanted)}
        self._readers: dict[str, tuple[ResultReader, Path]] = {}
        for name, about in wanted.items():
            keys = {"label": about} if isinstance(about, str) else dict(about)
            table, file = f"objective.extras.{name}", keys.pop("output", None)
            _check(name, keys, file)
            selectors: dict[str, Any] = keys or {"label": name}
            reader = ResultReader(comma=comma, table=table, **selectors)
            self._readers[name] = reader, output if file is None else normal(file)
        self._unwarned = {*wanted}

    def read(self, folder: Path) -> Extras:
        """Return the numbers of a run; one that is missing or unclear is left out."""
        numbers: Extras = {}
        for name, (reader, path) in self._readers.items():
            try:
                with (folder / path).open("rb") as file:
                    (numbers[name],) = reader.read(file, str(path)).values
            except (OSError, RuntimeError) as error:
                if name in self._unwarned:
                    self._unwarned.discard(name)
                    _log.warning("the column %s stays empty where it is not found: %s", name, error)
        return numbers


def _check(name: str, keys: Mapping[str, str], file: str | None) -> None:
    if name in _RESERVED:
        raise ConfigError(
            f"objective.extras cannot have the name {name!r}; choose another one, as in "
            f"extras = {{ other = {name!r} }}"
        )
    if len(keys) > 1 or not {*keys} <= {*_SELECTORS}:
        raise ConfigError(
            f"objective.extras.{name} takes output and one of {', '.join(_SELECTORS)}, got "
            f"{', '.join(keys)}"
        )
    if file is not None and not is_inside(normal(file)):
        raise ConfigError(
            f"objective.extras.{name}.output must be in the folder of the evaluation, got {file!r}"
        )
