"""Whether the objective still has the values that a table or a checkpoint holds for it.

The best stored value may be luck, or the same for any data. So ordinary points are evaluated too,
and it takes two points to show a change.
"""

import logging
from pathlib import Path
from typing import NamedTuple

from paropt_hpc.metaheuristics.checks.probe import Probe
from paropt_hpc.metaheuristics.history.job_notes import Outdated
from paropt_hpc.metaheuristics.history.record import Columns, Record
from paropt_hpc.metaheuristics.objectives.agreement import is_beyond_noise, values_text
from paropt_hpc.metaheuristics.problem import broadcast_records

_log = logging.getLogger(__name__)
_ATTEMPTS = 3  # after the first failure of a best point
_DRAWS = 8  # of a noisy point, before its difference counts


class Findings(NamedTuple):
    """What new evaluations say of stored ones."""

    #: stored best points that have their values
    held: list[Record]
    #: pairs of a stored and a new record, which differ; best points first
    changes: list[tuple[Record, Record]]
    #: whether these show that the objective has changed
    is_outdated: bool = False

    def __str__(self) -> str:
        old, new = (values_text(one.values) for one in self.changes[0])
        return f"a stored point has {new} now, and had {old}"


def check_stored(probe: Probe, best: list[Record], table: list[Record], *, noisy: bool) -> Findings:
    """Evaluate the `best` points again, and some of rank 0's `table`; collective."""
    ordinary = broadcast_records(probe.comm, _ordinary(best, table, probe.objective.outputs))
    if not (stored := [*best, *ordinary]):
        return Findings([], [])
    first, enough = probe([one.row for one in stored], probe.ranks[::-1]), min(2, len(stored))
    if noisy:
        changes = _beyond_noise(probe, stored, first, enough)
        return Findings([], changes, bool(changes))
    held, changes, works = [], [], any(one.values for one in first)
    for old, record in zip(stored, first, strict=True):
        if len(changes) == enough or not (record.values or old in best):
            continue
        new = [record] if record.values else []
        verdict = probe.repeat(old, new, ([*probe.ranks[::-1]] * _ATTEMPTS)[:_ATTEMPTS])
        if verdict == "noisy":
            return Findings([], [])
        if verdict == "fails" and not new and (works or not ordinary):  # else a license is missing
            return Findings([], [(old, record)], works)
        held += [old] * (verdict == "holds")
        changes += [(old, new[0])] if verdict == "changed" else []
    return Findings(held, changes, len(changes) == enough)


def _ordinary(best: list[Record], table: list[Record], outputs: int) -> list[Record]:
    """Return points that their values have not selected, from the middle and the start."""
    usable = [one for one in table if one.values and not any(one.values[outputs:])]
    if any(map(_has_all_digits, best)):  # a spreadsheet may have rounded the table
        usable = [*filter(_has_all_digits, usable)]
    chosen, middle = [*best], len(usable) // 2
    for part in usable[middle:], usable[:middle] or usable:
        others = [one for one in part if not any((one.row == c.row).all() for c in chosen)][:100]
        distinct = (one for one in others if all([*one.values] != [*c.values] for c in chosen))
        chosen += [next(distinct, others[0])] if others else []
    return chosen[len(best) :]


def _has_all_digits(record: Record) -> bool:
    return bool(float(f"{record.values[0]:.6g}") != record.values[0])


def _beyond_noise(
    probe: Probe, stored: list[Record], first: list[Record], enough: int
) -> list[tuple[Record, Record]]:
    """Return the changes of points, if `enough` of them stay far from all their new draws."""
    suspects = [(old, [new]) for old, new in zip(stored, first, strict=True)]
    while True:
        suspects = [
            (old, draws)
            for old, draws in suspects
            if draws[-1].values and is_beyond_noise(old.values, [one.values for one in draws])
        ]
        if len(suspects) < enough:
            return []
        if len(suspects[0][1]) == _DRAWS:
            return [(old, draws[0]) for old, draws in suspects]
        new = probe([old.row for old, _ in suspects], probe.ranks[::-1])
        suspects = [(old, [*draws, one]) for (old, draws), one in zip(suspects, new, strict=True)]


def check_earlier(
    probe: Probe, columns: Columns, tables: dict[Path, list[Record]], *, noisy: bool
) -> tuple[Outdated, list[Record]]:
    """Return what is outdated in rank 0's `tables`, and the best points that hold; collective.

    Once the best of all points has its stored value, no other one can become the result.
    """
    outdated, doubted = Outdated(), set[str]()
    while True:
        left = outdated.valid(tables)
        leaders = columns.best_of_each([one for table in left.values() for one in table])
        name = next((file for file, table in left.items() if {*leaders} & {*table}), None)
        table = left.get(name or Path(), [])
        best = broadcast_records(probe.comm, columns.best_of_each(table))
        found = check_stored(probe, best, table, noisy=noisy)
        if not (found.is_outdated or any(old in best for old, _ in found.changes)):
            return outdated, found.held
        file, (old, new) = probe.comm.gather_texts(str(name))[0], found.changes[0]
        if found.is_outdated or file in doubted:
            outdated.tables.append(file)
            text = (
                "the values in %s are not those of this objective: %s; only its best point is used"
            )
            new = new if old in best else probe([best[0].row], probe.ranks[-1:])[0]
        else:
            text = "the best value in %s does not hold: %s; the new value is used"
        doubted.add(file)
        outdated.renew(new)
        if probe.comm.rank == 0:
            _log.warning(text, file, found)
