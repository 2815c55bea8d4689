"""Whether all ranks compute one and the same function.

Their data may differ, or the function may combine the points of all ranks by a collective. A
checksum costs no evaluation, but proves nothing: ranks may differ in a scratch folder or a random
generator. So it only decides whether values are compared.

The ranks compare a checksum of the Python code and the data that it can reach, and of the first 16
files that these name. If that differs, each rank evaluates the guess or one random point before the
search, outside the budget. A function that can reach a communicator gets a second call, which shows
a collective. If the values differ clearly, and further calls rule out noise, the search raises
``EvaluationError``.

The best point is compared too if the function is cheap, or if the first point may have hidden a
difference, as a penalty does. A difference then makes ``success`` false. This holds for
``minimize`` and for the functions of settings files, but not with ``noisy``.
"""

import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.network.node_layout import ranks_text
from paropt_hpc.kernels.rng import philox
from paropt_hpc.metaheuristics.checks import dependencies
from paropt_hpc.metaheuristics.checks.probe import ABOVE_NOISE, ROUNDING, Probe, repeats_for
from paropt_hpc.metaheuristics.failing_ranks import GROUPS
from paropt_hpc.metaheuristics.space import Rows, Space

_STEP = 0.1  # share of the way to a random point, at which the function shows its scale
_JITTER = 1e-6  # share of that step; a cache would hide the noise at the same point
# Nodes round differently, and a solver amplifies that. So a difference must reach the first share
# of the scale, or else that share of the value and the second one of the scale.
_CLEAR, _NEGLIGIBLE = 1e-2, 1e-6


def may_communicate(sources: Sequence[Any]) -> bool:
    """Return whether functions or their data can reach a communicator; local."""
    return any(map(dependencies.communicates, dependencies.reachable(*sources)))


def may_differ(sources: Sequence[Any], comm: Communicator, run_folder: Path | None) -> bool:
    """Return whether ranks differ in code, data or files, or groups are compared; collective."""
    if comm.size == 1:
        return False
    found = [*dependencies.reachable(*sources)]
    files = dependencies.signatures((one for one in found if isinstance(one, str)), run_folder)
    found += [str(Path.cwd()), str(files)]
    own = dependencies.checksum(
        comm.rank if dependencies.communicates(one) else one for one in found
    )
    is_asked = bool(GROUPS.get()) and os.environ.get("PAROPT_CHECK", "0") not in ("", "0")
    checksums, asked = comm.gather_vectors([own, is_asked]).T
    return len({*checksums}) > 1 or bool(asked.any())


@dataclass
class Comparison:
    """Compares the values of the ranks at a point; all methods are collective."""

    probe: Probe
    space: Space
    #: those that evaluate
    ranks: Sequence[int]
    #: whether the function may call a collective, which shows if the others evaluate another point
    may_couple: bool
    #: what the ranks have computed at the last point, shape (ranks, outputs)
    values: Rows | None = None

    @property
    def is_conclusive(self) -> bool:
        """Whether all ranks had one value there, and no round one, which may be a penalty."""
        if self.values is None or (self.values != self.values[0]).any():
            return False
        first = self.values[0, : self.probe.objective.outputs].tolist()
        return any(float(f"{value:.4g}") != value for value in first)

    def difference(self, row: Rows) -> str | None:
        """Return how the values at a point differ among the ranks, unless noise may explain it."""
        other = self._other(row)
        rounds = [self._round(row, other)]
        first, self.values = rounds[0], rounds[0][: len(self.ranks)]
        gaps, size = _range(first), np.fmax.reduce(abs(first))
        if not (differs := gaps > ROUNDING * size).any():
            return None
        for _ in range(repeats_for(gaps[differs])):
            rounds.append(self._round(row, other))
            if not (differs := differs & _is_above_noise(gaps, rounds)).any():
                return None
        scale = self._rise(other)
        # The way back from afar shows the memory of a solver as noise.
        clear = _CLEAR * np.maximum(scale, _STEP * self._rise(self._far))
        differs &= gaps > np.minimum(clear, np.maximum(_CLEAR * size, _NEGLIGIBLE * scale))
        rounds.append(self._round(row + _JITTER * self._is_real * (other - row), other))
        differs &= _is_above_noise(gaps, rounds)
        return self._described(first[:, differs.argmax()]) if differs.any() else None

    def _rise(self, row: Rows) -> Rows:
        """Return how far the values at another point are from `values`; 0 if it fails."""
        assert self.values is not None
        rise: Rows = np.fmin.reduce(abs(self.probe(row, self.ranks) - self.values))
        return np.nan_to_num(rise)

    @property
    def _is_real(self) -> Any:
        return np.isinf(self.space.levels)

    @property
    def _far(self) -> Rows:
        return self.space.sample(1, philox(0, "another point"))[0]

    def _other(self, row: Rows) -> Rows:
        return row + _STEP * self._is_real * (self._far - row) if self._is_real.any() else self._far

    def _round(self, row: Rows, other: Rows) -> Rows:
        """Return the values of all ranks; then that of the first, with the others elsewhere."""
        together = self.probe(row, self.ranks)
        if not self.may_couple:
            return together
        apart = self.probe(row if self.probe.comm.rank == self.ranks[0] else other, self.ranks)
        return np.vstack([together, apart[:1]])

    def _described(self, values: Rows) -> str:
        def text(place: int) -> str:
            is_apart = place == len(self.ranks)
            rank = self.ranks[0 if is_apart else place]
            members = GROUPS.get()[rank] if GROUPS.get() else [rank]
            where = f"{values[place]:.8g} on rank {ranks_text(tuple(sorted(members)))}"
            return where + " while the others evaluate another point" * is_apart

        first, second = sorted((int(np.nanargmin(values)), int(np.nanargmax(values))))
        return (
            f"the ranks compute different values at the same point: {text(first)}, and "
            f"{text(second)}; the objective must be the same on all ranks, with all of its data"
        )


def _range(values: Rows) -> Rows:
    """Return the range along the first axis, without the failures."""
    return np.fmax.reduce(values) - np.fmin.reduce(values)


def _is_above_noise(gaps: Rows, rounds: list[Rows]) -> Any:
    """Return for each output whether no rank's own values scatter nearly as much as a gap."""
    noise = np.fmax.reduce(_range(np.array(rounds)))
    return (gaps > ABOVE_NOISE * noise) & (_range(rounds[-1]) > gaps / 2)
