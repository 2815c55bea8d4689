"""The decisions of the supervisor, as pure functions of what it has observed."""

import enum
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from paropt_hpc.errors import StoppedError

LAST_MOMENT = 5  # seconds before the time limit, after which Slurm soon kills the supervisor too
EARLY = 65  # seconds by which the signal of `#SBATCH --signal` may precede its time
_NOISE = 2  # seconds by which the measured time of a signal or an end may be off
_SAME_END = 10  # seconds
_RECHECK = 8  # restarts
_ANSWERS = 15  # of Slurm, for which time is kept; a signal and a requeue take about half as many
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
    timed_out: bool = False  # the time limit has ended this start, and nobody has requeued it

    @property
    def limit(self) -> float:
        """The time limit in seconds."""
        return self.end - self.start

    @property
    def is_running(self) -> bool:
        """Whether the job has its nodes: it is neither cancelled nor requeued."""
        return self.state in _RUNNING

    @property
    def awaits_requeue(self) -> bool:
        """Whether it is up to us to requeue the job: nobody has cancelled or requeued it."""
        return self.is_running or self.timed_out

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
    job: JobState, hosts: Sequence[str], now: float, lead: float, *, asked_to_stop: bool
) -> Action:
    """Return what to do about a program on `hosts` that needs `lead` seconds to save."""
    if job.timed_out:
        return Action.REQUEUE  # the program may outlast the seconds that Slurm leaves us
    if not job.is_running:
        return Action.WAIT  # Slurm ends it
    if job.has_lost(hosts):
        return Action.KILL
    if job.end - now <= LAST_MOMENT:
        return Action.REQUEUE
    is_due = job.end - now <= lead and not job.preempted  # some programs die of a second SIGTERM
    return Action.SIGNAL if asked_to_stop or is_due else Action.WAIT


def latest_signal(answers: Iterable[float]) -> float:
    """Return until how long before the limit SIGTERM may be withheld; 0 for the last moment.

    Slurm's latest `answers` have taken so many seconds.
    """
    needed = _ANSWERS * max(answers, default=0)
    return needed if needed > LAST_MOMENT else 0


def slurm_has_signalled(job: JobState, monitored: int, stop_signals: Sequence[int]) -> bool:
    """Return whether Slurm has asked the ranks to stop; `monitored` is a signal to all steps."""
    return job.preempted or not job.is_running or (monitored > 0 and monitored in stop_signals)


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


def verdict(ending: Ending, *, once: bool = False) -> Verdict:
    """Judge an ending.

    Status 0 alone proves nothing: Lightning and Trainer answer SIGTERM with it, and srun reports
    only the ranks that it has heard of. A program that runs `once` keeps its status, as under srun.
    """
    if once and ending.node_lost:
        return Verdict.REQUEUE  # which is refused
    if ending.status == 0 and ending.result_new and not ending.node_lost:
        return Verdict.FINISHED
    if ending.interrupted and not once:
        return Verdict.REQUEUE
    if ending.node_lost:
        return Verdict.RESUME
    if ending.status == StoppedError.status:
        return Verdict.REQUEUE
    return Verdict.FAILED if ending.status or ending.result_missing else Verdict.FINISHED


def why_not_requeue(job: JobState, max_restarts: int) -> str:
    """Return why an unfinished job does not start again; empty if it is to be requeued."""
    if not job.awaits_requeue:
        return f"the job is {job.state}, and is left to Slurm"
    if not (job.is_batch and job.may_requeue):
        return "the job may not be requeued; submit it again to resume"
    if job.restarts >= max_restarts:
        return f"the job has been restarted {job.restarts} times (--max-restarts); giving up"
    return ""


class ZeroExit(NamedTuple):
    """A start that has ended with status 0 after a signal; seconds before the time limit."""

    signalled: float
    ended: float
    begun: float = 0  # 0: unknown
    terminated: float = 0  # our SIGTERM, which may follow a signal of Slurm; 0: none

    @property
    def reaction(self) -> float:
        """The seconds from the signal to the end."""
        return self.signalled - self.ended

    def is_like(self, saves: Sequence["ZeroExit"]) -> bool:
        """Return whether it has ended about as soon after its last signal as these starts."""
        alike = [one for one in saves if bool(one.terminated) == bool(self.terminated)]
        own, *known = ((one.terminated or one.signalled) - one.ended for one in (self, *alike))
        return bool(known) and min(known) - _NOISE <= own <= max(known) + _NOISE

    def moved(self, left: float) -> "ZeroExit":
        """Return the times of the same run, had it begun `left` seconds before the limit."""
        gain = left - self.begun if left and self.begun else 0
        return ZeroExit(self.signalled + gain, self.ended + gain, left)


def earlier_lead(usual: int, left: float, first: ZeroExit, factor: int = 1) -> int:
    """Return a lead that exceeds that of the `first` start by up to `factor` times.

    `left` seconds remain. A signal that was due already would keep the program from starting, in
    this start and in every later one.
    """
    lead = max(usual, first.signalled)  # Slurm's own warning may have come earlier
    shift = factor * lead
    if (again := first.moved(left)).ended < lead + shift:
        lead = max(lead, again.signalled)  # it must also come earlier in the program's run
    return int(lead + min(shift, (left - lead) / 2)) if left > lead else usual


def _obeys(first: ZeroExit, second: ZeroExit) -> bool:
    """Return whether the end has followed the signal, by the clock and in the program's run."""
    longer = second.reaction - first.reaction
    for one in (first, first.moved(second.begun)):
        shift = second.signalled - one.signalled
        if abs(shift) < _NOISE or (shift > -first.reaction and longer / shift > 0.5):
            return False
    return True


def trial_lead(left: float, earlier: Sequence[ZeroExit]) -> int | None:
    """Return the lead of a start that lets the program end by itself; None if this is not one.

    It is 0, unless there is time for a save after the expected end.
    """
    if len(earlier) != 2 or _obeys(*earlier):
        return None
    ends = [one.ended for one in earlier]
    expected = [one.moved(left).ended for one in earlier]
    if max(expected) < min(LAST_MOMENT, min(ends) - _NOISE):
        return None  # this start is too short for it
    lead = int(2 * max(one.reaction for one in earlier)) + LAST_MOMENT + _NOISE
    return lead if lead + _NOISE < min(*ends, *expected) else 0


def ends_by_itself(exits: Sequence[ZeroExit]) -> bool:
    """Return whether three starts have ended at the same point, whenever their signals came.

    Then the trial could not keep the signal away: Slurm has sent it past `rank_wrapper`, or the
    program ends after the last moment.
    """
    if len(exits) != 3 or not exits[2].begun:
        return False
    return not _obeys(*exits[:2]) and _have_one_end(exits)


def _have_one_end(exits: Sequence[ZeroExit]) -> bool:
    for runs in (exits, [one.moved(exits[-1].begun) for one in exits]):
        signals, ends, *_ = (max(times) - min(times) for times in zip(*runs, strict=True))
        if signals > _NOISE and ends < min(signals / 4, _SAME_END):
            return True
    return False


def classify_exit(
    new: ZeroExit, undecided: list[ZeroExit], saves: list[ZeroExit], restarts: int
) -> tuple[list[ZeroExit], list[ZeroExit]]:
    """Return the starts that may have finished, and those that have obeyed, after a `new` one.

    A program that obeys may yet ignore the signal in its last part. So it is checked again if it
    answers differently, and now and then. A trial could cost it a save, and needs better evidence.
    """
    if not undecided and new.is_like(saves) and restarts % _RECHECK:
        return [], saves
    exits = [*undecided, new][:3]
    if len(exits) != 2:
        return exits, saves
    if new.is_like(saves) or _obeys(*exits):
        return [], [*saves, *exits]
    return (exits if not saves or _have_one_end(exits) else [new]), saves


def standby_place(job: JobState, node: str, batch_node: str) -> int | None:
    """Return how many nodes would supervise before this one; None if it has no more duty."""
    if not job.is_running or node not in job.hosts:
        return None
    return sorted(job.hosts, key=lambda host: host != batch_node).index(node)
