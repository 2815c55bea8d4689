"""Whether the objective still has the values that a table or a checkpoint holds for it."""

import logging
from collections.abc import Sequence
from dataclasses import replace
from itertools import islice
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.errors import ConfigError, on_every_rank
from paropt_hpc.metaheuristics.checks.probe import ABOVE_NOISE, ROUNDING, Probe, repeats_for
from paropt_hpc.metaheuristics.history.record import Columns, Record
from paropt_hpc.metaheuristics.problem import broadcast_records, rows_of
from paropt_hpc.metaheuristics.space import Rows

_log = logging.getLogger(__name__)
_FIRST = 32  # evaluations that show the spread of the values
_NEGLIGIBLE = 1e-9  # share of that spread
_SMALL = 0.01  # share of their range that the tolerance of a solver may explain
_NEAR = 1e-7  # relative distance of points that a spreadsheet's digits may not tell apart
_GRAZING = 1e-6  # violation that such rounding may give a point on a constraint


def check_resumed(
    probe: Probe, columns: Columns, table: Sequence[Record], exact: Sequence[Record]
) -> None:
    """Raise ConfigError if the objective has changed since rank 0's records; collective.

    A spreadsheet may have rounded the `table`, but not the `exact` best points of other files.
    """
    if (change := _change(probe, columns, [*table, *exact])) is None:
        return
    old, new = change
    has_others = bool(exact) and not any([*one.values] == [*old.values] for one in exact)
    if probe.comm.gather_scalars(has_others)[0] and not _change(probe, columns, exact):
        return
    if not new.values:
        if not _works_elsewhere(probe, columns, table, old):
            if probe.comm.rank == 0:
                _log.warning("the objective fails at stored points, whose values stay unchecked")
            return
        if (change := _change(probe, columns, [*table, *exact])) is None:  # it fails at random
            return
    raise on_every_rank(
        ConfigError(
            f"cannot resume: the objective has changed; {_described(*change)} in "
            f"{probe.folder}; restore its code and data, or name another run.dir and pass "
            "this one as run.earlier"
        )
    )


def _works_elsewhere(probe: Probe, columns: Columns, table: Sequence[Record], best: Record) -> bool:
    """Return whether another feasible point has a value; none has while a license is missing."""
    feasible = (one for one in table if one.values and not any(one.values[columns.outputs :]))
    others = (one for one in feasible if not np.array_equal(one.row, best.row))
    first = broadcast_records(probe.comm, [*islice(others, 1)])
    return any(not np.isnan(probe(one.row, [probe.comm.size - 1])).any() for one in first)


def check_earlier(
    probe: Probe, columns: Columns, tables: dict[Path, list[Record]]
) -> dict[str, Record]:
    """Return for each outdated one of rank 0's `tables` its best point, evaluated anew; collective.

    Once the best of all points has its stored value, no other one can become the result.
    """
    outdated: dict[str, Record] = {}
    left = dict(tables)
    while change := _change(probe, columns, [one for table in left.values() for one in table]):
        old, new = change
        holders = (file for file, table in left.items() if any(_is_same(one, old) for one in table))
        name = probe.comm.gather_texts(str(next(holders, "")))[0]
        left.pop(Path(name), None)
        outdated[name] = new
        if probe.comm.rank == 0:
            _log.warning(
                "the values in %s are not those of this objective: %s; that point serves only as "
                "a guess", name, _described(old, new),
            )  # fmt: skip
    return outdated


def _is_same(one: Record, other: Record) -> bool:
    return [*one.values] == [*other.values] and np.array_equal(one.row, other.row)


def _described(old: Record, new: Record) -> str:
    def text(values: Sequence[float]) -> str:
        return ", ".join(f"{value:.8g}" for value in values) or "no value"

    return f"the best stored point has {text(new.values)} now, and had {text(old.values)}"


def _change(
    probe: Probe, columns: Columns, records: Sequence[Record]
) -> tuple[Record, Record] | None:
    """Return a best record that does not hold, and the new one, without values if that fails."""
    done = [one for one in records if one.values]
    best = _best_of_each_objective(columns, done)
    # For each: the record, how far rounding may change it, and a point with other values.
    notes = [note for one in best for note in (one, *_scales(columns, done, one))]
    notes = broadcast_records(probe.comm, notes)
    for old, slack, far in zip(notes[::3], notes[1::3], notes[2::3], strict=True):
        if (values := _new_values(probe, old, np.array(slack.values), far)) is not None:
            return old, replace(old, values=values)
    return None


def _best_of_each_objective(columns: Columns, done: list[Record]) -> list[Record]:
    def best(i: int) -> Record:
        k, sign = columns.outputs, columns.signs[i]
        return min(done, key=lambda one: (*one.values[k:], sign * one.values[i], one.number))

    return [*dict.fromkeys(map(best, range(columns.outputs)))] if done else []


def _scales(columns: Columns, done: list[Record], best: Record) -> tuple[Record, Record]:
    """Return the slack of the best values, and a distant point with the range of the values."""
    distances = abs(np.array([one.values for one in done]) - best.values)
    # The best value may be about 0. The lower quartile, since most points may have a penalty.
    first = [column[column > 0] for column in distances[:_FIRST].T]
    spread = np.array([np.quantile(one, 0.25) if one.size else 1.0 for one in first])
    # Wide bounds inflate the spread, so the nearest points have to confirm a large one.
    is_near = (abs(rows_of(done, columns.space) - best.row) <= _NEAR * abs(best.row)).all(axis=1)
    near = distances[is_near].max(axis=0, initial=_NEGLIGIBLE)
    slack = ROUNDING * np.abs(best.values) + np.minimum(_NEGLIGIBLE * spread, near)
    far = done[int(distances[:_FIRST, 0].argmax())]
    ranges = distances[:_FIRST].max(axis=0)
    return replace(best, values=slack.tolist()), replace(far, values=ranges.tolist())


def _new_values(probe: Probe, stored: Record, slack: Rows, far: Record) -> list[float] | None:
    """Return other values that a point has repeatably; none if it fails, and None if it holds."""

    def evaluate(row: Rows = stored.row) -> Rows:  # rank 0 may only hand out points
        return probe(row, [probe.comm.size - 1])[0]

    values = evaluate()
    if np.isnan(values).any() and np.isnan(values := evaluate()).any():
        return []
    gaps = abs(values - stored.values)
    if probe.objective.constrained and not stored.values[-1] and 0 < values[-1] <= _GRAZING:
        return None
    if not (is_changed := (gaps > slack) & ~_is_rounded(stored.values, values)).any():
        return None
    scatter = np.minimum(ROUNDING * abs(values) + slack, gaps / ABOVE_NOISE)
    if (gaps < _SMALL * np.array(far.values))[is_changed].all():
        evaluate(far.row)  # a solver that starts from its last solution would just repeat that
    for _ in range(repeats_for(gaps[is_changed])):
        if not (is_changed := is_changed & (abs(evaluate() - values) <= scatter)).any():
            return None
    return [*values.tolist()]


def _is_rounded(stored: Sequence[float], values: Rows) -> NDArray[np.bool_]:
    """Return which stored values are the new ones with few digits, as Excel saves 1.23E-07."""
    short = [[float(f"{value:.{digits}g}") for value in values] for digits in (3, 4, 5)]
    return np.asarray(np.equal(short, stored).any(axis=0))
