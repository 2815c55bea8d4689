"""The confirmation of a search's result by a new evaluation, which runs alone."""

import logging
import signal
from collections.abc import Callable
from dataclasses import replace

import numpy as np

from paropt_hpc.metaheuristics.checks.probe import Probe
from paropt_hpc.metaheuristics.history.job_notes import Point
from paropt_hpc.metaheuristics.history.record import Columns, Record
from paropt_hpc.metaheuristics.objectives.agreement import values_text
from paropt_hpc.metaheuristics.progress import Outcome
from paropt_hpc.metaheuristics.space import Rows

_log = logging.getLogger(__name__)
#: the `Record.stage` of a winner whose value comes from a file
FROM_FILE = "stored"


def winners_of(outcome: Outcome, columns: Columns, stored: Rows) -> list[Record]:
    """Return the points to confirm; of a front also one whose first value is among the `stored`."""
    winners = outcome.winners(columns)
    if outcome.front is not None and not np.isin([one.values[0] for one in winners], stored).any():
        rows, values = outcome.front
        for i in np.flatnonzero(np.isin(values[:, 0], stored))[:1].tolist():
            winners.append(Record(i, rows[i], values[i].tolist() + [0.0] * columns.constrained))
    return [replace(one, stage=FROM_FILE) if one.values[0] in stored else one for one in winners]


def causes_of(probe: Probe, *, is_stored: bool) -> list[str]:
    """Return what may have made a value wrong; nothing if it needs no confirmation."""
    has_ranks, objective = len(probe.ranks) > 1, probe.objective
    has_overlap = has_ranks or getattr(objective, "threads", 1) > 1 or hasattr(objective, "workers")
    causes = {
        "its code or data have changed since the value was stored (name another run folder, and "
        "pass this one as earlier)": is_stored,
        "evaluations that run at the same time share a file (give each its own)": has_overlap,
        "the ranks compute different values, by unequal data or by a collective": has_ranks,
    }
    return [text for text, applies in causes.items() if applies]


def confirmed(
    outcome: Outcome,
    winners: list[Record],
    probe: Probe,
    causes: list[str],
    repeats: list[Point],
    save: Callable[[], None] = lambda: None,
) -> Outcome:
    """Return an outcome with what new evaluations say of its `winners`; collective.

    `repeats` are those of an interrupted confirmation. It gets the new ones, before each `save`.
    """
    for old in winners:
        row, witnesses = old.row.tolist(), _witnesses(probe, old)
        for ranks in witnesses:
            new = [Record(0, old.row, values) for point, values in repeats if point == row]

            def note(row: list[float] = row, new: list[Record] = new) -> None:
                repeats.append((row, [*new[-1].values]))
                save()

            verdict = probe.repeat(old, new, ranks, note, is_fresh=True)
            if verdict != "holds":
                break
            if ranks is not witnesses[-1]:  # the next rank starts afresh
                repeats[:] = [one for one in repeats if one[0] != row]
        if verdict == "noisy":
            outcome = _with_remark(outcome, old, new, probe)
        elif verdict == "changed":
            outcome = _with_new_value(outcome, old, new[-1], causes)
        elif verdict == "fails":
            flaw = (
                f"the best value could not be confirmed, since its point fails now: {probe.cause}"
            )
            outcome = replace(outcome, flaw=flaw)
        if verdict != "holds":
            break
    repeats.clear()
    save()
    # A job at its time limit is finished now, and its next start might not get this far.
    if probe.folder is None or probe.signal == signal.SIGINT:
        probe.heed_signal()
    return outcome


def _witnesses(probe: Probe, old: Record) -> list[list[int]]:
    """Return for each confirmation the ranks that try in turn; not first the one that found it."""
    is_own = old.values[0] in getattr(probe.objective, "slow_values", ())
    finders = np.flatnonzero(probe.comm.gather_scalars(int(is_own))).tolist()
    others = [rank for rank in probe.ranks if rank not in finders] or [*probe.ranks]
    ranks = [others[-1], others[0], others[len(others) // 2], [*others, *finders][-1]]
    # Nobody remembers a quick evaluation, but one of two ranks is another one.
    is_known = bool(finders) or old.stage == FROM_FILE or len(others) == 1
    return [ranks] if is_known else [ranks, [*ranks[1:], ranks[0]]]


def _with_remark(outcome: Outcome, old: Record, new: list[Record], probe: Probe) -> Outcome:
    again = " and then ".join(values_text(one.values) for one in (new[0], new[-1]))
    remark = (
        f"the objective is noisy: its best point had {values_text(old.values)}, and now has "
        f"{again}; set noisy to get a mean in place of the luckiest value"
    )
    if probe.comm.rank == 0:
        _log.warning("%s", remark)
    return replace(outcome, remark=remark)


def _with_new_value(outcome: Outcome, old: Record, new: Record, causes: list[str]) -> Outcome:
    flaw = (
        f"the objective has {values_text(new.values)} at the best point, where the search had "
        f"{values_text(old.values)}; likely {'; or '.join(causes)}; if it is random, set noisy"
    )
    if outcome.front is None:
        extras = [new.extras] if new.extras else ()
        value, violation = new.values[0], sum(new.values[1:], 0.0)
        return replace(outcome, best_f=value, best_violation=violation, extras=extras, flaw=flaw)
    rows, values = outcome.front[0], outcome.front[1].copy()
    values[old.number] = new.values[: values.shape[1]]
    return replace(outcome, front=(rows, values), flaw=flaw)
