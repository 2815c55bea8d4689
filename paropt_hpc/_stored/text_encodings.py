"""The encoding that releases up to 0.16.0 guessed, for the runs that they have begun."""

import codecs
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.toml_errors import parse_toml
from paropt_hpc.errors import ConfigError
from paropt_hpc.runs.file_errors import listing
from paropt_hpc.runs.run_folder import has_earlier_rules
from paropt_hpc.settings import _assign

#: A codec that only decodes: each line as UTF-8 if it can be, and else as Windows-1252.
GUESSED = "utf_8_or_cp1252"


def _guessed(content: bytes) -> str:
    try:
        return content.decode()
    except UnicodeDecodeError:
        lines = content.splitlines(keepends=True)
        if len(lines) > 1:
            return "".join(map(_guessed, lines))
        return content.decode("cp1252", "replace")


def _decode(content: Any, errors: str = "strict") -> tuple[str, int]:
    return _guessed(bytes(content)), len(content)


_CODEC = codecs.CodecInfo(codecs.getencoder("utf-8"), _decode, name=GUESSED)
codecs.register({GUESSED: _CODEC}.get)


def decoded_labels(labels: NDArray[Any]) -> NDArray[Any]:
    """Return the labels of arrays, with a mark in place of the bytes that are not UTF-8."""
    return np.array([v.decode(errors="replace") if isinstance(v, bytes) else v for v in labels])


def settings_of_stored_run(
    content: bytes, path: Path, assignments: Iterable[str] | None, is_stored: bool
) -> dict[str, Any] | None:
    """Return the values of a file that is not UTF-8, if it resumes a run that has accepted it.

    Such a file was read as Windows-1252 throughout. Without `assignments`, the caller does not
    know whether the run is resumed, and only looks at the settings.
    """
    with suppress(ConfigError, UnicodeDecodeError, AttributeError):
        content = content.decode("cp1252").encode()
        values = parse_toml(content, path)
        for assignment in assignments or ():
            _assign(values, assignment)
        run = values.get("tune") or values.get("run", {})
        folder = Path(str(run.get("dir", Path("runs", path.stem)))).expanduser()
        is_resumed = assignments is None or run.get("resume")
        if is_stored or (is_resumed and _has_accepted(folder, values)):
            return parse_toml(content, path)
    return None


def _has_accepted(folder: Path, values: dict[str, Any]) -> bool:
    """Return whether such a release has begun the run or its sweep, or a job was written for it."""
    is_in_such_a_sweep = values.get("data", {}).get("rules") == "0.16"
    return is_in_such_a_sweep or has_earlier_rules(folder) or bool(listing(folder, "job*.sbatch"))
