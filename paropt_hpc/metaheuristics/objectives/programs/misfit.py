"""All measured quantities of a calibration, and the misfit of a simulation."""

import hashlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

import numpy as np

from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.number_format import Comma
from paropt_hpc.metaheuristics.objectives.measured_config import MeasuredConfig
from paropt_hpc.metaheuristics.objectives.programs.input_deck import is_inside, normal
from paropt_hpc.metaheuristics.objectives.programs.measured_quantity import Measured, read_measured
from paropt_hpc.metaheuristics.objectives.programs.simulated_values import SimulatedValueReader
from paropt_hpc.metaheuristics.space import Rows


class Quantity(NamedTuple):
    """A measured quantity, and where its simulated values are."""

    measured: Measured
    counterpart: SimulatedValueReader
    #: the file in the folder of an evaluation; None for standard output
    output: Path | None
    #: its place among the values of all quantities
    part: slice


class Measurements:
    """The `values` and `uncertainties` of all quantities as vectors; ConfigError or DataError.

    The *residual* of a value is simulated minus measured, divided by its uncertainty, so it has no
    unit. The *misfit* is the sum of the squared residuals.

    `output` is the file of the quantities that name none, by default standard output. A resumed
    search `is_paired` if it has values already, so that its columns are known to be right.
    """

    def __init__(
        self,
        tables: Mapping[str, MeasuredConfig],
        output: str | None = None,
        comma: Comma | None = None,
        *,
        is_paired: bool = False,
        has_earlier_rules: bool = False,
    ) -> None:
        self.quantities: list[Quantity] = []
        self.is_paired = is_paired
        first = 0
        files = {
            name: one.file and Path(one.file).expanduser().resolve() for name, one in tables.items()
        }
        for name, about in tables.items():
            beside = {key: one for key, one in tables.items() if files[key] == files[name]}
            measured = read_measured(name, about, beside, has_earlier_rules=has_earlier_rules)
            file = about.output or output
            if file is not None and not is_inside(normal(file)):
                raise ConfigError(
                    f"measured.{name}.output must be in the folder of the evaluation, got {file!r}"
                )
            part = slice(first, first := first + len(measured.y))
            path = None if file is None else normal(file)
            counterpart = SimulatedValueReader(measured, about, comma)
            self.quantities.append(Quantity(measured, counterpart, path, part))
        #: of columns and rows that no quantity uses
        self.warnings = [*_unused_columns(self.quantities, files), *_unused_rows(self.quantities)]
        self.values = np.concatenate([one.measured.y for one in self.quantities])
        self.uncertainties = np.concatenate([self._uncertainty(one) for one in self.quantities])

    def _uncertainty(self, quantity: Quantity) -> Rows:
        measured = quantity.measured
        if measured.uncertainty is not None:
            return measured.uncertainty
        if (assumed := measured.assumed_uncertainty()).all():
            return assumed
        if len(self.quantities) > 1:
            raise ConfigError(
                f"measured.{measured.name} is 0, which tells no size by which to weigh it against "
                "the other quantities; set its uncertainty"
            )
        return np.ones(len(measured.y))

    def residuals(self, simulated: Rows) -> Rows:
        """Return the residuals of simulated values, shape (n,) or (m, n)."""
        with np.errstate(over="ignore"):
            return (simulated - self.values) / self.uncertainties

    def misfit(self, simulated: Rows) -> float:
        """Return the misfit of simulated values."""
        with np.errstate(over="ignore"):
            return float(np.square(self.residuals(simulated)).sum())

    def digests(self) -> dict[str, str]:
        """Return a checksum of each quantity, which a resumed search must not change."""
        digests = {}
        for measured, _, _, part in self.quantities:
            x = () if measured.x is None else measured.x
            numbers = np.concatenate([x, measured.y, self.uncertainties[part]])
            # In few digits, which all machines compute alike.
            text = " ".join([*(f"{one:.10g}" for one in numbers), *(measured.labels or ())])
            digest = hashlib.sha256(text.encode()).hexdigest()[:12]
            digests[f"measured.{measured.name} (the checksum of its numbers)"] = digest
        return digests


def _unused_columns(quantities: list[Quantity], files: Mapping[str, object]) -> Iterator[str]:
    """Warn of each table with columns that no quantity uses: they may tell experiments apart."""
    for file in dict.fromkeys(files.values()):
        first, *others = (one.measured for one in quantities if files[one.measured.name] == file)
        if unused := [key for key in first.unused if all(key in one.unused for one in others)]:
            yield (
                f"the fit ignores the column{'s' * (len(unused) > 1)} "
                f"{', '.join(map(repr, unused))[:300]} of {first.origin}; give each experiment its "
                "own table, name a column of errors as uncertainty, or remove what does not matter"
            )


def _unused_rows(quantities: list[Quantity]) -> Iterator[str]:
    for measured, *_ in quantities:
        if remarks := measured.remarks:
            lines = ", ".join(str(row.line) for row in remarks[:10]) + ", ..." * (len(remarks) > 10)
            yield (
                f"the fit of {measured.name} ignores line {lines} of {measured.origin}, such as "
                f"{' '.join(remarks[0].cells)[:60]!r}; write a measurement as plain numbers"
            )
