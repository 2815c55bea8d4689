"""When the signals before the time limit come in one start of a job; pure.

Status 0 after a signal can mean that the program has saved, or that it has finished. So the next
start is signaled earlier. If its end does not follow the signal, the third start is a trial: it
gets no signal until after its expected end, and so its status 0 counts.
"""

from collections.abc import Sequence
from typing import NamedTuple

from paropt_hpc.cluster.supervisor import decisions
from paropt_hpc.cluster.supervisor.decisions import LAST_MOMENT, ZeroExit
from paropt_hpc.cluster.supervisor.plan import Plan

# Slurm's signal comes at varying times. Ours must precede it by more than any save can take.
_WARNING_SHIFT = 4


class Schedule(NamedTuple):
    """Seconds before the time limit; 0 means never."""

    lead: int  # we send SIGTERM
    warn: int = 0  # we send the signal that Slurm is going to send the ranks
    is_trial: bool = False  # Slurm's signal does not reach the program
    release: int = 0  # in a trial, it reaches the ranks after all


def make_schedule(plan: Plan, left: float, earlier: Sequence[ZeroExit]) -> Schedule:
    """Return the schedule of a start that has `left` seconds."""
    if (late := decisions.trial_lead(left, earlier)) is not None:
        return Schedule(min(plan.lead, late), is_trial=True, release=late)
    if not plan.rank_warning or len(earlier) != 1:
        return Schedule(decisions.next_lead(plan.lead, left, earlier))
    (first,) = earlier
    shifted = decisions.earlier_lead(plan.lead, left, first, _WARNING_SHIFT)
    shift = max(0, int(shifted - first.signalled))
    if not shift:
        return Schedule(plan.lead)
    # The program may have obeyed either signal, so both come earlier.
    lead = plan.lead or (LAST_MOMENT if first.ended <= LAST_MOMENT else 0)
    warn = shifted if first.signalled > plan.lead else plan.warning_lead + shift
    return Schedule(lead and min(lead + shift, shifted), warn)
