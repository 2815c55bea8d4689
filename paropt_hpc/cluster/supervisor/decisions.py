"""The decisions of the supervisor, as pure functions of what it has observed."""

import enum
from collections.abc import Sequence
from typing import NamedTuple

from paropt_hpc.errors import StoppedError

__all__ = [
    "LAST_MOMENT",
    "Action",
    "Ending",
    "JobState",
    "Verdict",
    "ZeroExit",
    "next_action",
    "next_lead",
    "scheduled_lead",
    "slurm_has_signalled",
    "standby_place",
    "verdict",
    "why_not_requeue",
]

LAST_MOMENT = 5  # seconds before the time limit; a job that has reached it does not start again
_EARLY = 65  # seconds by which the signal of `#SBATCH --signal` may precede its time
_RUNNING = {"RUNNING", "CONFIGURING", "RESIZING", "SIGNALING", "STOPPED", "SUSPENDED"}


class JobState(NamedTuple):
    """A job as Slurm's controller describes it; times are seconds since 1970."""

    state: str
    hosts: tuple[str, ...]
    start: float
    end: float  # infinite without a time limit
    cpus: int = 0
    restarts: int = 0
    preempted: bool = False  # it is in its grace time, and Slurm has signalled the ranks
    may_requeue: bool = True
    is_batch: bool = True
    log: str = ""
    nodelist: str = ""  # the hosts in Slurm's short notation

    @property
    def limit(self) -> float:
        """The time limit in seconds."""
        return self.end - self.start

    @property
    def is_running(self) -> bool:
        """Whether the job has its nodes: it is neither cancelled nor requeued."""
        return self.state in _RUNNING

    def has_lost(self, hosts: Sequence[str]) -> bool:
        """Return whether the job goes on without one of these nodes."""
        return self.is_running and not {*hosts} <= {*self.hosts}


class Action(enum.Enum):
    """What to do about a running program."""

    WAIT = enum.auto()
    SIGNAL = enum.auto()  # let it save and end
    KILL = enum.auto()  # srun may wait for a lost node for ever
    REQUEUE = enum.auto()  # it is too slow to save


def next_action(
    job: JobState, hosts: Sequence[str], now: float, lead: int, *, asked_to_stop: bool
) -> Action:
    """Return what to do about a program on `hosts` that needs `lead` seconds to save."""
    if not job.is_running:
        return Action.WAIT  # Slurm ends it
    if job.has_lost(hosts):
        return Action.KILL
    if job.end - now <= LAST_MOMENT:
        return Action.REQUEUE
    is_due = job.end - now <= lead and not job.preempted  # some programs die of a second SIGTERM
    return Action.SIGNAL if asked_to_stop or is_due else Action.WAIT


def slurm_has_signalled(job: JobState, witnessed: int, stop_signals: Sequence[int]) -> bool:
    """Return whether Slurm has asked the ranks to stop; `witnessed` is a signal to all steps."""
    return job.preempted or not job.is_running or (witnessed > 0 and witnessed in stop_signals)


class Ending(NamedTuple):
    """How a program has ended."""

    status: int
    interrupted: bool = False  # by a signal of ours or of Slurm
    node_lost: bool = False
    result_missing: bool = False  # the file of --result
    result_new: bool = False
    killed: bool = False  # by a stop signal that no rank has caught
    starting: bool = False  # it has a Checkpointer, whose first step no rank has reached


class Verdict(enum.Enum):
    """What an ending means for the job."""

    FINISHED = enum.auto()
    FAILED = enum.auto()
    REQUEUE = enum.auto()
    RESUME = enum.auto()  # on the remaining nodes


def verdict(ending: Ending) -> Verdict:
    """Judge an ending.

    Status 0 alone proves nothing: Lightning and Trainer answer SIGTERM with it, and srun reports
    only the ranks that it has heard of.
    """
    if ending.status == 0 and ending.result_new and not ending.node_lost:
        return Verdict.FINISHED
    if ending.interrupted:
        return Verdict.REQUEUE
    if ending.node_lost:
        return Verdict.RESUME
    if ending.status == StoppedError.status:
        return Verdict.REQUEUE
    return Verdict.FAILED if ending.status or ending.result_missing else Verdict.FINISHED


def why_not_requeue(job: JobState, max_restarts: int) -> str:
    """Return why an unfinished job does not start again; empty if it is to be requeued."""
    if not job.is_running:
        return f"the job is {job.state}, and is left to Slurm"
    if not (job.is_batch and job.may_requeue):
        return "the job may not be requeued; submit it again to resume"
    if job.restarts >= max_restarts:
        return f"the job has been restarted {job.restarts} times (--max-restarts); giving up"
    return ""


class ZeroExit(NamedTuple):
    """A start that has ended with status 0 after our signal; seconds before the time limit."""

    signalled: float
    ended: float


def next_lead(usual: int, left: float, earlier: Sequence[ZeroExit]) -> int:
    """Return how long before the time limit to signal; 0 for no signal.

    A program that pays no heed to the signal and needs nearly all of its time would be run again
    and again. So after one such start the signal comes earlier. If the end does not follow it,
    the third start gets no signal, and its status 0 counts.

    `left` seconds remain. A signal that was due already would keep the program from starting, in
    this start and in every later one.
    """
    if len(earlier) == 1:
        first_lead = max(usual, earlier[0].signalled)  # Slurm's own warning may have come earlier
        if left > first_lead:
            return int(first_lead + min(first_lead, (left - first_lead) / 2))
    if len(earlier) == 2:
        first, second = earlier
        if second.ended - first.ended < (second.signalled - first.signalled) / 2:
            return 0
    return usual


def scheduled_lead(lead: int, left: float, received: int, warning: int) -> float:
    """Return how long before the limit the clock has stopped a program; 0 if something else has.

    `left` seconds remain, and `received` is the signal to the supervisor, or 0. Slurm's `warning`
    comes up to a minute earlier than the script has asked.
    """
    if not lead or not received:
        return lead
    return left if received == warning and left <= lead + _EARLY else 0


def standby_place(job: JobState, node: str, batch_node: str) -> int | None:
    """Return how many nodes would supervise before this one; None if it has no more duty."""
    if not job.is_running or node not in job.hosts:
        return None
    return sorted(job.hosts, key=lambda host: host != batch_node).index(node)
