"""The end of a search with a noisy objective: its best points are evaluated again.

The best single value is mostly luck. So half of the repeats select among the best points, by
successive halving. The other half estimates the value of the winner: these draws have had no part
in its selection, so their mean is unbiased.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Literal

import numpy as np

from paropt_hpc.metaheuristics.history.record import Columns, Record
from paropt_hpc.metaheuristics.infeasible_points import infeasible_records
from paropt_hpc.metaheuristics.number_format import is_coarse
from paropt_hpc.metaheuristics.objectives.agreement import is_beyond_noise, values_text
from paropt_hpc.metaheuristics.objectives.extra_outputs import mean_extras
from paropt_hpc.metaheuristics.pareto_front import pareto_front
from paropt_hpc.metaheuristics.problem import point_keys, rows_of
from paropt_hpc.metaheuristics.progress import Outcome, count_failures
from paropt_hpc.metaheuristics.samplers.sampler import Sampler
from paropt_hpc.metaheuristics.space import Rows

_MAX_CANDIDATES = 16
_MIN_DRAWS = 3  # of each point of a front
_TESTS = 8  # new draws that must all be far from the stored ones
_EQUAL_NOISE = (
    "ranks or workers draw the same noise, so equal values count once in the standard error; give "
    "each its own seed, or let the function get its generator as an argument"
)


@dataclass(kw_only=True, eq=False)
class Listed(Sampler):
    """Suggests some rows in turn."""

    rows: Sequence[Rows]

    def suggest(self, number: int) -> Rows:
        """Return the row of this number."""
        return self.rows[number]

    def tell(self, record: Record) -> None:
        """Do nothing: the points are fixed."""


@dataclass(eq=False)
class Repeats:
    """Decides which points to repeat; every rank decides the same."""

    columns: Columns
    #: the repeats of the run that this one resumes
    done: Sequence[Record]
    #: takes rows, their stage and their first number, and returns their records; collective
    evaluate: Callable[[list[Rows], str, int], list[Record]]
    #: how many evaluate, and so might draw the same noise
    ranks: int = 1
    #: What becomes of the stored draws of the estimate. A job that Slurm starts again may have no
    #: time to replace them all.
    stored: Literal["used", "tested", "replaced"] = "used"

    def __post_init__(self) -> None:
        self._records = list(self.done)
        self._flaw: str | None = None
        self._number = max((record.number + 1 for record in self.done), default=0)

    def candidates(self, found: Sequence[Record]) -> list[Record]:
        """Return the points that `settle` can select, each with its mean."""
        return self._ranked(found)[:_MAX_CANDIDATES] if self.columns.outputs == 1 else []

    def settle(self, outcome: Outcome, found: Sequence[Record], count: int) -> Outcome:
        """Return the outcome of a search after `count` repeats of the best that it has `found`."""
        # Samplers count from 0, islands from 1.
        self._number = max(self._number, outcome.evaluations + (outcome.generations > 0))
        if outcome.front is not None:
            outcome = self._settle_front(outcome, outcome.front[0], count)
        elif ranked := self._ranked(found):
            best, spent = self._select(ranked, count // 2)
            outcome = self._settle_best(outcome, best, count - spent)
        outcome = replace(
            outcome,
            evaluations=outcome.evaluations + len(self._records),
            flaw=self._flaw or outcome.flaw,
        )
        infeasible = outcome.infeasible_count
        infeasible += infeasible_records(self._records, self.columns.outputs)
        return count_failures(replace(outcome, infeasible_count=infeasible), self._records)

    def _select(self, ranked: list[Record], count: int) -> tuple[Rows, int]:
        """Return the winner among the first points, and how many of `count` repeats it took."""
        rounds = max(r for r in range(_MAX_CANDIDATES.bit_length()) if r * 2**r <= count)
        left, draws, spent = ranked[: 2**rounds], 0, 0
        while len(left) > 1:
            more = count // rounds // len(left)
            draws, spent = draws + more, spent + more * len(left)
            groups = self._draw([one.row for one in left], "select", draws)
            order = self._ranked([one for group in groups for one in group]) or left
            left = order[: (len(left) + 1) // 2]
        return left[0].row, spent

    def _settle_best(self, outcome: Outcome, row: Rows, count: int) -> Outcome:
        (draws,) = self._estimates([row], count)
        if not draws:
            flaw = "all repeats of the best point have failed, so its value may be mere luck"
            return replace(outcome, flaw=flaw)
        mean = _mean(draws)
        value, *violation = mean.values
        distinct = self._independent(draws)
        return replace(
            outcome, best_x=row, best_f=value, best_violation=sum(violation, 0.0),
            errors=_error(draws, distinct)[None, :1], repeats=len(draws),
            remark=_EQUAL_NOISE if distinct < 0.75 * len(draws) else None,
            extras=[mean.extras] if mean.extras else (),
        )  # fmt: skip

    def _settle_front(self, outcome: Outcome, rows: Rows, count: int) -> Outcome:
        """Repeat points that are spread over a front, and return the front of their means."""
        points = list(dict(zip(self._keys(rows), rows, strict=True)).values())
        if not points:
            return outcome
        size = min(len(points), max(1, count // _MIN_DRAWS))
        chosen = [points[round(i)] for i in np.linspace(0, len(points) - 1, size)]
        groups = [group for group in self._estimates(chosen, count // size) if group]
        means = {group[0].row.tobytes(): _mean(group) for group in groups}
        front = pareto_front([*means.values()], self.columns)
        known = {one[0].row.tobytes(): _error(one, self._independent(one)) for one in groups}
        errors = np.array([known[row.tobytes()][: self.columns.outputs] for row in front[0]])
        extras = [means[row.tobytes()].extras or {} for row in front[0]]
        outcome = replace(outcome, extras=extras if any(extras) else ())
        return replace(outcome, front=front, errors=errors, repeats=count // size)

    def _estimates(self, rows: list[Rows], count: int) -> list[list[Record]]:
        """Return the successes among `count` draws of each row, which show today's objective."""
        stored = self._by_point([one for one in self._records if one.stage == "estimate"])
        groups = [stored.get(key, []) for key in self._keys(np.array(rows))]
        # One draw of this start tests the others.
        kept = [0 if self.stored == "replaced" else count for _ in rows]
        kept[0] -= self.stored == "tested" and sum(map(len, groups)) >= count * len(rows)
        pairs = zip(groups, kept, strict=True)
        dropped = {one for group, n in pairs for one in group[: max(0, len(group) - n)]}
        self._records = [one for one in self._records if one not in dropped]
        draws = self._draw(rows, "estimate", count)
        if self.stored == "tested":
            done = {*self.done}
            old = [[one for one in group if one.values] for group in groups]
            own = [[one for one in group if one not in done] for group in draws]
            draws = [*map(self._tested, old, own, draws)]
        return draws

    def _tested(self, old: list[Record], new: list[Record], draws: list[Record]) -> list[Record]:
        """Return the `draws` of a point; only its `new` ones if these contradict the `old` ones."""
        while old and new and self._flaw is None:
            before, now = [one.values for one in old], [one.values for one in new]
            stored, own = np.median(before, axis=0), np.median(now, axis=0)
            if not (is_beyond_noise(own, before) and is_beyond_noise(stored, now)):
                break
            if len(new) >= _TESTS:
                self._flaw = (
                    f"the objective has about {values_text(own)} at the best point, where the "
                    f"search had {values_text(stored)}; likely its code or data have changed"
                )
                return new
            more = self.evaluate([old[0].row] * (_TESTS - len(new)), "estimate", self._number)
            self._number += len(more)
            if not (more := [one for one in more if one.values]):
                break
            new = new + more
        return draws

    def _independent(self, draws: list[Record]) -> float:
        """Return how many draws count; ranks with equal generators repeat each other's values."""
        same = draws + self._by_point(self._records).get(self._keys(draws[0].row[None])[0], [])
        values = np.array([one.values for one in same if one.values])
        if all(map(is_coarse, (values - values[0]).ravel().tolist())):  # these also tie by chance
            return len(draws)
        return max(len({tuple(one.values) for one in draws}), len(draws) / self.ranks)

    def _draw(self, rows: list[Rows], stage: str, count: int) -> list[list[Record]]:
        """Return the successes among the first `count` draws of each row in a stage."""

        def draws() -> list[list[Record]]:
            groups = self._by_point([one for one in self._records if one.stage == stage])
            return [groups.get(key, [])[:count] for key in self._keys(np.array(rows))]

        pairs = zip(rows, draws(), strict=True)
        if missing := [row for row, group in pairs for _ in range(count - len(group))]:
            self._records += self.evaluate(missing, stage, self._number)
            self._number += len(missing)
        return [[one for one in group if one.values] for group in draws()]

    def _ranked(self, records: Sequence[Record]) -> list[Record]:
        """Return each point with its mean, the best first."""
        groups = self._by_point([one for one in records if one.values]).values()
        return sorted(map(_mean, groups), key=self.columns.rank)

    def _by_point(self, records: list[Record]) -> dict[bytes, list[Record]]:
        ordered = sorted(records, key=lambda one: one.number)
        groups: dict[bytes, list[Record]] = {}
        keys = self._keys(rows_of(ordered, self.columns.space))
        for key, record in zip(keys, ordered, strict=True):
            groups.setdefault(key, []).append(record)
        return groups

    def _keys(self, rows: Rows) -> list[bytes]:
        return point_keys(self.columns.space, rows)


def _mean(draws: list[Record]) -> Record:
    values = np.mean([one.values for one in draws], axis=0).tolist()
    return replace(draws[0], values=values, extras=mean_extras([one.extras for one in draws]))


def _error(draws: list[Record], count: float) -> Rows:
    """Return the standard error of each mean of `count` independent draws; NaN for a single one."""
    values = np.array([one.values for one in draws])
    if count <= 1:
        return np.full(values.shape[1], np.nan)
    return values.std(axis=0, ddof=1) / math.sqrt(count)
