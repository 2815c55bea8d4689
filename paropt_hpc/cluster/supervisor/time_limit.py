"""The signals before the time limit: when they come, and how long the program takes to answer.

Status 0 after a signal can mean that the program has saved, or that it has finished. So the next
start is signaled earlier. If its end does not follow the signal, the third start is a trial: it
gets no signal until after its expected end, and so its status 0 counts.

If the program is still running 5 s before the limit, ``paropt run`` requeues the job. If the limit
passes first, Slurm must accept that request within its ``KillWait``, by default 30 s.

If the batch script takes so long to reach ``paropt run`` that the signal is already due, the
program cannot start. After two such starts in a row, the job ends with status 75.

If no process of the job catches or blocks SIGTERM, the early signal could only kill the program. So
while the job can be requeued, ``paropt run`` withholds the signal until a process can handle it, or
until 5 s before the limit. If Slurm's controller has been slow to answer, it stops waiting earlier,
to leave time for the requeue. If it cannot inspect every process, it sends the signal on time.

The steps after status 0 are these:

1. ``paropt run`` requeues the job, and signals the second start earlier. Its own SIGTERM comes
   twice as long before the limit. The signal of ``#SBATCH --signal`` comes five times as long
   before it, or twice as long if that line has ``B:``. The signal moves at most halfway toward the
   start of the program.
2. If the program now ends earlier too, it has obeyed the signal, and the next starts get it at the
   usual time. The test is repeated at every eighth restart, and whenever the program takes an
   unusually long or short time to exit.
3. If the program ends at the same point as before, it has probably finished. A third start then
   lets it run to its end without the signal.
"""

import contextlib
import logging
import math
import signal
import time
from collections import deque
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from paropt_hpc.cluster.supervisor import decisions
from paropt_hpc.cluster.supervisor.decisions import EARLY, LAST_MOMENT, JobState, ZeroExit
from paropt_hpc.cluster.supervisor.exit_records import ExitRecords
from paropt_hpc.cluster.supervisor.handler_probe import HandlerProbe
from paropt_hpc.cluster.supervisor.plan import Plan
from paropt_hpc.cluster.supervisor.scontrol import Controller

# Slurm's signal comes at varying times. Ours must precede it by more than any save can take.
_WARNING_SHIFT = 4

_log = logging.getLogger(__name__)

_LOOK_AHEAD = 30  # seconds by which the probe precedes a signal, so that it does not delay it
_KEPT_ANSWERS = 8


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
    if len(earlier) != 1:
        return Schedule(plan.lead)
    (first,) = earlier
    if not plan.rank_warning:
        return Schedule(decisions.earlier_lead(plan.lead, left, first))
    shifted = decisions.earlier_lead(plan.lead, left, first, _WARNING_SHIFT)
    shift = max(0, int(shifted - first.signalled))
    if not shift:
        return Schedule(plan.lead)
    # The program may have obeyed either signal, so both come earlier.
    lead = plan.lead or (LAST_MOMENT if first.ended <= LAST_MOMENT else 0)
    warn = shifted if first.signalled > plan.lead else plan.warning_lead + shift
    return Schedule(lead and min(lead + shift, shifted), warn)


class Countdown:
    """Says which signal is due; the caller sends it."""

    def __init__(
        self, plan: Plan, controller: Controller, job: JobState, earlier: Sequence[ZeroExit]
    ) -> None:
        self._plan = plan
        self._controller = controller
        self._begun = time.time()
        self._limit = job.end  # kept here, since Slurm clears it at a requeue
        self._warned_of = 0.0  # the limit of which Slurm has warned this process
        self._signal_times: list[float] = []
        self._ended = self._begun
        self._terminated = 0.0
        self._has_stopped = False
        self._withholds_warning = False
        self._probe: HandlerProbe | None = None
        self._answers: deque[float] = deque(maxlen=_KEPT_ANSWERS)
        self.schedule = make_schedule(plan, job.end - self._begun, earlier)
        self.is_withholding = False  # SIGTERM is due, but no process could act on it
        self.has_warned = False  # the ranks have had Slurm's signal from us

    @contextlib.contextmanager
    def running(self, records: ExitRecords) -> Iterator[None]:
        """Enclose one run of the program."""
        number = self._plan.rank_warning
        if number and self.schedule.is_trial:
            records.hold(number)
        try:
            yield
        finally:
            self._ended = time.time()
            self._close_probe()
        if number and (when := records.signal_time(number)):
            self._signal_times.append(when)

    def advance(self, job: JobState, records: ExitRecords, monitored: int) -> None:
        """Keep up with the job; `monitored` is a signal that Slurm has sent to all steps."""
        if monitored and monitored == self._plan.rank_warning and not self._signal_times:
            self._signal_times.append(time.time())  # ranks without `rank_wrapper` record nothing
        if self._has_stopped:
            return
        lead = max(self.schedule.lead, 0 if self.has_warned else self.schedule.warn)
        if lead and self._plan.warning:
            lead = max(lead, self._plan.warning_lead) + EARLY
        is_near = lead and job.is_running and self._left <= lead + _LOOK_AHEAD
        if not (is_near and self._may_requeue(job)):
            self._close_probe()
            return
        if self._probe is None:
            by_srun = self._plan.request.srun
            self._probe = HandlerProbe(self._controller, job.hosts, records.folder, by_srun=by_srun)
        self._probe.update()

    def follow(self, job: JobState) -> None:
        """Take note of a changed time limit."""
        if job.is_running and not self._has_stopped:
            self._limit = job.end

    def note_answer(self, seconds: float) -> None:
        """Record how long Slurm has taken to describe the job."""
        self._answers.append(seconds)

    def take_warning(self, job: JobState) -> bool:
        """Return whether the signal of ``--signal=B:`` that has just come is Slurm's warning."""
        if self._plan.request.once or self._warned_of == job.end or not self._is_warning_time(job):
            return False
        self._warned_of = job.end
        return True

    def lead(self, job: JobState) -> float:
        """Return how long before the limit to send SIGTERM; less while it could only kill."""
        is_warned = self._warned_of == job.end and not self.schedule.is_trial
        lead = math.inf if is_warned else self.schedule.lead
        if self._has_stopped:
            return lead
        latest = decisions.latest_signal(self._answers)
        withholds = latest < lead and self._left <= lead and not self._may_handle(signal.SIGTERM)
        if withholds and not self.is_withholding:
            _log.info("no process handles SIGTERM, so the program runs on while there is time")
        self.is_withholding = withholds
        return latest if withholds else lead

    def is_warning_due(self, job: JobState) -> bool:
        """Return whether to send the ranks Slurm's signal now, ahead of Slurm."""
        if not self.schedule.warn or self._signal_times or self._has_stopped:
            return False
        is_due = self._left <= self.schedule.warn and self._may_requeue(job)
        is_due = is_due and job.is_running and not job.preempted
        self._withholds_warning = is_due and not self._may_handle(self._plan.rank_warning)
        return is_due and not self._withholds_warning

    def may_hold(self, job: JobState) -> bool:
        """Return whether the ranks' tasks may still keep the signal that they have got."""
        return self._is_warning_time(job) and self._left > self.schedule.release

    def note_warning(self) -> None:
        """Record that we have sent the ranks Slurm's signal."""
        self.has_warned = True
        self._signal_times.append(time.time())

    def note_sigterm(self) -> None:
        """Record that we have sent SIGTERM."""
        self._has_stopped = True
        self._terminated = self._left
        # A program that outlives a withheld signal would have ignored a timely one too.
        due = self._limit - max(self.schedule.lead, LAST_MOMENT)
        self._signal_times.append(due if self.is_withholding else time.time())

    def zero_exit(self) -> ZeroExit | None:
        """Return the times of the last run; None unless the time limit has caused its signal."""
        lead = max(self.schedule.lead, self.schedule.warn, self._plan.warning_lead)
        leads = (self._limit - when for when in self._signal_times)
        signalled = max((one for one in leads if one <= lead + EARLY), default=None)
        if signalled is None:
            return None
        if self._withholds_warning:  # as in `note_sigterm`
            signalled = max(signalled, self.schedule.warn)
        ended, begun = self._limit - self._ended, self._limit - self._begun
        return ZeroExit(signalled, ended, begun, self._terminated)

    @property
    def _left(self) -> float:
        return self._limit - time.time()

    def _is_warning_time(self, job: JobState) -> bool:
        lead = self._plan.warning_lead
        return bool(lead) and self._left <= lead + EARLY and job.is_running and not job.preempted

    def _may_requeue(self, job: JobState) -> bool:
        return not decisions.why_not_requeue(job, self._plan.request.max_restarts)

    def _may_handle(self, number: int) -> bool:
        return self._probe is None or self._probe.may_handle(number)

    def _close_probe(self) -> None:
        if self._probe is not None:
            self._probe.close()
            self._probe = None
