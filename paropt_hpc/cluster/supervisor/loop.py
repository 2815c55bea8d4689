"""The loop of the supervisor: start the program, watch the job, and act on `decisions`."""

import contextlib
import logging
import math
import signal
import subprocess
import time
from pathlib import Path

from paropt_hpc._util import nfs
from paropt_hpc._util.stopwatch import Stopwatch
from paropt_hpc.cluster import slurm_commands
from paropt_hpc.cluster.supervisor import decisions, job_steps, restart_state
from paropt_hpc.cluster.supervisor.decisions import Action, Ending, Verdict
from paropt_hpc.cluster.supervisor.exit_records import ExitRecords
from paropt_hpc.cluster.supervisor.plan import Plan
from paropt_hpc.cluster.supervisor.restart_state import RestartHistory, RestartState
from paropt_hpc.cluster.supervisor.scontrol import Controller
from paropt_hpc.cluster.supervisor.signal_monitor import SignalMonitor
from paropt_hpc.cluster.supervisor.time_limit import Countdown
from paropt_hpc.errors import FileSystemError, StoppedError
from paropt_hpc.runs import StopRequest, fixed_nodes
from paropt_hpc.runs.file_errors import retrying

_log = logging.getLogger(__name__)

# Seconds between two queries; the controller serves all users of the cluster.
POLL = 15  # in a job that outlives a node
_POLL_FIXED = 60  # only the time limit can change
_POLL_URGENT = 1  # an action is due
_UNLISTED = 10  # seconds after which a step that Slurm does not list is signalled with its job
_AWAIT_END = 30  # seconds in which Slurm ends a requeued job
_MAX_INTERVAL = 2.0  # seconds that a turn of a loop counts at most: the job may have been suspended


class Supervisor:
    """Runs the program of a plan in this start of a job; `stop` records our own signals."""

    def __init__(
        self, plan: Plan, controller: Controller, notes: RestartState, stop: StopRequest
    ) -> None:
        self._plan, self._controller, self._notes, self._stop = plan, controller, notes, stop
        self._result = plan.request.result
        begun = time.monotonic()
        self._job, self._asked = controller.await_state(), time.monotonic()
        self._countdown = Countdown(plan, controller, self._job, notes.zero_exits)
        self._countdown.note_answer(self._asked - begun)
        self._history = RestartHistory(notes, self._job.restarts)
        self._stopping: float | None = None  # since when
        self._has_request = False  # a signal, and not the clock, stops the program
        self._has_begun = False
        self._holding = False  # the tasks keep Slurm's signal from the program
        self._hold_checked = -math.inf
        self._signalled: set[str] = set()
        self._forwarded = False
        self._requeued = False
        self._is_stopped_by_limit = False  # before we have sent a signal
        self._note_timeout()

    def run(self) -> int | None:
        """Return the exit status of the program; None if it is not finished."""
        begun, node = time.time(), self._controller.environ.get("SLURMD_NODENAME", "")
        while self._may_start():
            with ExitRecords(self._notes.path, f"{self._job.restarts}-{node}") as records:
                ending = self._attempt(records)
            verdict = decisions.verdict(ending, once=self._plan.request.once)
            if verdict is Verdict.RESUME:
                self._controller.signal("KILL", sorted(self._controller.steps()))
            elif verdict is Verdict.REQUEUE:
                self._remember(ending)
                self._explain(ending)
                self._await_other_steps(ending)
                if self._may_requeue and (
                    why := restart_state.why_no_progress(ending, begun, self._job.log)
                ):
                    _log.warning("%s", why)
                break
            elif verdict is Verdict.FAILED and self._has_wrong_nodes():
                break
            elif verdict is Verdict.FAILED and not ending.status:
                _log.warning("the run has ended without %s: it is not complete", self._result)
                return 1
            elif self._requeued:  # the next start only reports the result
                self._notes.status = ending.status
                self._notes.save()
                break
            else:
                return ending.status
        if not self._has_begun:
            self._note_late_start()
        return None

    def requeue(self) -> bool:
        """Requeue the unfinished job; return False if it goes on."""
        self._await_state()
        if self._job.awaits_requeue and not self._requeued and (why := self._ask_for_requeue()):
            _log.warning("the program is not finished, and %s", why)
            return not self._job.is_running
        return True

    def cancel(self) -> None:
        """Cancel the job, and wait for its end."""
        self._stop.number = 0
        self._controller.cancel()
        self.await_end()

    def await_end(self) -> None:
        """Wait for Slurm's SIGTERM; until then the next lines of the batch script must not run."""
        stopwatch = Stopwatch(_MAX_INTERVAL)
        while self._stop.number != signal.SIGTERM and stopwatch.read() < _AWAIT_END:
            time.sleep(0.1)

    def _ask_for_requeue(self) -> str:
        """Return why the job is not requeued; empty if it is."""
        refusal = self._why_not_requeue()
        if not refusal:
            restart, most = self._job.restarts + 1, self._plan.request.max_restarts
            _log.info("requeueing the job, for restart %d of at most %d", restart, most)
            self._stop.number = 0
            refusal = self._controller.requeue()
        self._requeued = not refusal
        # Only a pending job takes this; Slurm would shrink a running one.
        nodes = self._requeued and self._fixed_nodes()
        if nodes and (why := self._controller.set_nodes(nodes)):
            # Slurm 22.05 without a database refuses this after a loss of nodes, until a restart.
            _log.warning("cannot ask for %d node(s): %s; if this repeats, use --nodes", nodes, why)
        return refusal

    def _fixed_nodes(self) -> int | None:
        """Return the only number of nodes that the checkpoint fits, if the job may have these."""
        if not self._plan.node_range or not (nodes := fixed_nodes.read(self._notes.nodes_path)):
            return None
        return nodes if self._plan.node_range[0] <= nodes <= self._plan.node_range[1] else None

    def _has_wrong_nodes(self) -> bool:
        if (nodes := self._fixed_nodes()) in (None, len(self._job.hosts)):
            return False
        _log.info(
            "the checkpoint fits only %d node(s), and the job has %d; to continue on any number, "
            "give the Checkpointer rules by redistribute=", nodes, len(self._job.hosts),
        )  # fmt: skip
        return True

    @property
    def _may_requeue(self) -> bool:
        return not self._why_not_requeue()

    def _why_not_requeue(self) -> str:
        if self._plan.request.once:
            return "it runs only once (--once)"
        if reason := self._history.why_give_up():
            return reason
        return decisions.why_not_requeue(self._job, self._plan.request.max_restarts)

    def _is_asked_to_stop(self) -> bool:
        """Return whether the program is to stop in any case; Slurm's warning only makes it due."""
        if self._stopping is not None or self._has_request:
            return True
        number = self._stop.number
        if number and number == self._plan.warning:
            self._refresh()
            if self._countdown.take_warning(self._job):
                number = self._stop.number = 0
        self._has_request = bool(number) and not self._job.timed_out
        return bool(number)

    def _may_start(self) -> bool:
        hosts, least = self._job.hosts, self._plan.min_nodes
        request = self._plan.request
        # Slurm requeues jobs as well, possibly before the only start of a program.
        if self._job.restarts > request.max_restarts and not request.once:
            return False
        if self._history.why_give_up():
            return False
        if not self._job.is_running or self._job.preempted or self._action(hosts) != Action.WAIT:
            _log.info("the job is about to stop, so the program does not start")
            return False
        if self._has_wrong_nodes():
            return False
        if not job_steps.has_shrunk(self._controller.environ, hosts):
            return True
        lost = f"a node of {self._controller.environ['SLURM_JOB_NODELIST']} has failed"
        if len(hosts) < least:
            _log.info("%s, fewer than %d are left", lost, least)
            return False
        if not self._gpus_are_free():
            _log.info("%s, and Slurm starts no more steps with their own GPUs", lost)
            return False
        _log.info("%s; resuming on %d node(s), %s", lost, len(hosts), self._job.nodelist)
        return True

    def _gpus_are_free(self) -> bool:
        """Slurm may never free what the steps of a search held when the job shrank."""
        if self._plan.request.srun or "SLURM_GPUS_ON_NODE" not in self._controller.environ:
            return True
        cpus = f"--cpus-per-task={self._plan.cpus_per_task or 1}"
        trial = "srun", "--exact", "--mpi=none", cpus, "--immediate=30", "true"
        return not slurm_commands.run(*trial, env=self._environment()).returncode

    def _environment(self) -> dict[str, str]:
        job, environ = self._job, self._controller.environ
        variables = job_steps.program_environment(self._plan, environ, job.hosts)
        if self._may_requeue:
            variables["PAROPT_REQUEUES"] = "1"  # a stopped run says that the job restarts itself
        if self._plan.node_range:
            variables[fixed_nodes.VARIABLE] = str(self._notes.nodes_path.absolute())
        return variables

    def _attempt(self, records: ExitRecords) -> Ending:
        """Run the program once, on the present nodes."""
        hosts, environ, before = self._job.hosts, self._environment(), _stamp(self._result)
        monitor = SignalMonitor(self._controller, hosts, self._plan.stop_signals)
        with self._countdown.running(records):
            status = self._run_commands(environ, hosts, monitor, records)
        undisturbed_at = math.inf if self._is_interrupted(monitor.number) else time.time()
        monitor.close()
        monitored_signal = monitor.number
        is_held = monitored_signal == self._plan.rank_warning and records.is_holding()
        if is_held and not records.signal_time(monitored_signal):
            monitored_signal = 0
        self._await_state()
        lost = not self._is_interrupted(monitored_signal) and self._controller.node_is_lost(hosts)
        self._await_state()
        interrupted = self._is_interrupted(monitored_signal)
        if self._is_stopped_by_limit:  # which may have come after the program's end
            has_records = job_steps.has_records(self._plan, environ, records.folder)
            interrupted = undisturbed_at >= self._job.end and not (has_records and status == 0)
        after = _stamp(self._result, waits=not interrupted)
        return Ending(
            status,
            # A signal to the program's step alone passes the monitor by.
            interrupted=interrupted or (not status and records.is_caught()),
            node_lost=lost or self._job.has_lost(hosts),
            result_missing=self._result is not None and after is None,
            result_new=after not in (None, before),
            killed=status - 128 in self._plan.stop_signals and not records.is_caught(),
            starting=records.is_starting(),
        )

    def _run_commands(
        self,
        environ: dict[str, str],
        hosts: tuple[str, ...],
        monitor: SignalMonitor,
        records: ExitRecords,
    ) -> int:
        commands = job_steps.commands(self._plan, environ, records.folder)
        for command in commands:
            if self._is_asked_to_stop():
                return StoppedError.status
            if command is commands[-1] and not self._has_begun:
                self._note_begin()
            process = subprocess.Popen(command, env=environ | records.variables)
            if status := records.status(self._wait_for(process, hosts, monitor, records)):
                return status
        return 0

    def _is_interrupted(self, monitored_signal: int) -> bool:
        by_slurm = decisions.slurm_has_signalled(
            self._job, monitored_signal, self._plan.stop_signals
        )
        return by_slurm or self._countdown.has_warned or self._is_asked_to_stop()

    def _wait_for(
        self,
        process: subprocess.Popen[bytes],
        hosts: tuple[str, ...],
        monitor: SignalMonitor,
        records: ExitRecords,
    ) -> int:
        """Wait for a process, and return its status as a shell would."""
        done, deadline, stopwatch = Action.WAIT, math.inf, Stopwatch(_MAX_INTERVAL)
        while True:
            if (status := _status(process, 0.2)) is not None:
                return status
            if not self._plan.request.srun:
                self._forward(monitor.number, process)
            if records.has_just_left():
                deadline = stopwatch.read() + self._grace
                records.release()
                if records.is_unasked():
                    self._stop_the_rest()
            if stopwatch.read() > deadline:
                deadline = math.inf
                self._end_the_rest(process)
            self._countdown.advance(self._job, records, monitor.number)
            self._warn_if_due(process, records)
            self._release_if_due(records)
            # While the signal is withheld, the answers tell how much time a requeue will take.
            is_watchful = self._plan.stands_by or self._countdown.is_withholding
            pause = POLL if is_watchful or done is not Action.WAIT else _POLL_FIXED
            if self._action(hosts) is not done:
                pause = _POLL_URGENT
            if time.monotonic() - self._asked >= pause:
                self._refresh()  # also before each action: the time limit may have been extended
                self._countdown.advance(self._job, records, monitor.number)
                action = self._action(hosts)
                if action is not done and (status := _status(process, 0)) is not None:
                    return status  # it has ended while Slurm was answering
                if self._act(action, process):
                    done = action

    def _warn_if_due(self, process: subprocess.Popen[bytes], records: ExitRecords) -> None:
        """Send the signal of ``#SBATCH --signal`` early, to see whether the program obeys it."""
        may_ask = time.monotonic() - self._asked >= _POLL_URGENT
        if not (may_ask and self._countdown.is_warning_due(self._job)):
            return
        self._refresh()
        if not self._countdown.is_warning_due(self._job):
            return
        records.announce(number := self._plan.rank_warning)
        is_hidden = self._controller.hides_steps()
        targets = [self._controller.job] if is_hidden else sorted(self._controller.steps())
        if not self._plan.request.srun:
            process.send_signal(number)
        if self._controller.signal(f"{number:d}", targets) or not self._plan.request.srun:
            _log.info("sending signal %d early, to learn whether it ends the program", number)
            self._countdown.note_warning()

    def _release_if_due(self, records: ExitRecords) -> None:
        """Let a signal through that the tasks keep back, unless it is Slurm's warning."""
        if time.monotonic() - self._hold_checked < _POLL_URGENT:
            return  # each check asks the file server
        self._hold_checked = time.monotonic()
        if not records.is_holding():
            return
        if not self._holding:
            self._holding = True
            self._refresh()
            if not self._plan.request.srun and self._controller.steps():
                records.release()  # the program's own steps have had it
        if self._is_asked_to_stop() or not self._countdown.may_hold(self._job):
            records.release()

    @property
    def _grace(self) -> float:
        """Seconds for saving; after a preemption Slurm's grace time is the job's time limit."""
        lead = self._countdown.schedule.lead
        return math.inf if self._job.preempted else max(self._plan.grace, lead)

    def _stop_the_rest(self) -> None:
        """Ask all steps to save, since a rank has stopped by itself and a requeue will end them."""
        if self._stopping is None and math.isfinite(self._plan.grace):
            _log.info("a rank has stopped; sending SIGTERM to the others")
            self._controller.signal("TERM", [self._controller.job])

    def _end_the_rest(self, process: subprocess.Popen[bytes]) -> None:
        """End ranks that may be waiting for one that has left."""
        self._refresh()
        if self._job.preempted:
            return
        _log.warning("the program has not ended in %.0f s; see --signal-before", self._grace)
        # At SIGTERM srun kills its step, which would outlive a SIGKILL.
        process.send_signal(signal.SIGTERM if self._plan.request.srun else signal.SIGKILL)

    def _await_other_steps(self, ending: Ending) -> None:
        """Let programs beside this one save as well: a requeue ends all steps of the job."""
        if ending.node_lost or self._job.timed_out or not self._controller.steps():
            return
        if not ending.interrupted:
            if not self._may_requeue:
                return
            self._controller.signal("TERM", [self._controller.job])
        hosts, grace, stopwatch = self._job.hosts, self._grace, Stopwatch(_MAX_INTERVAL)
        while self._job.is_running and self._action(hosts) in (Action.WAIT, Action.SIGNAL):
            if stopwatch.read() > grace or not self._controller.steps():
                return
            time.sleep(_POLL_URGENT)
            self._refresh()

    def _forward(self, monitored_signal: int, process: subprocess.Popen[bytes]) -> None:
        """Pass Slurm's signal for the job's steps on to a process that is none of them."""
        number = monitored_signal if monitored_signal in self._plan.stop_signals else 0
        if (number or self._job.preempted) and not (self._forwarded or self._is_asked_to_stop()):
            self._forwarded = True
            process.send_signal(number or signal.SIGTERM)

    def _action(self, hosts: tuple[str, ...]) -> Action:
        asked = self._is_asked_to_stop()
        job = self._job
        if self._plan.request.once:
            job = job._replace(end=math.inf, timed_out=False)
        lead = 0 if asked else self._countdown.lead(job)
        return decisions.next_action(job, hosts, time.time(), lead, asked_to_stop=asked)

    def _act(self, action: Action, process: subprocess.Popen[bytes]) -> bool:
        """Return whether the action is done; a step that is only starting gets no signal yet."""
        if action is Action.KILL:
            process.kill()
        elif action is not Action.WAIT and not self._job.timed_out:
            self._signal(process)
        if action is Action.REQUEUE and not self._requeued:
            remedy = "see --signal-before"
            if self._countdown.is_withholding:
                remedy = "if it does not resume by itself, raise --time and use slurm/once.sbatch"
            _log.warning("the program has not ended in time; %s", remedy)
            if self._stop.number:
                self._await_state()  # a requeue would revive a job that was just cancelled
            self._ask_for_requeue()
        return action is not Action.SIGNAL or bool(self._signalled) or not self._plan.request.srun

    def _signal(self, process: subprocess.Popen[bytes]) -> None:
        """Send SIGTERM once to each step; srun itself would answer it by killing the ranks."""
        if self._stopping is None:
            why = "a signal has arrived" if self._stop.number else "the time limit is near"
            _log.info("%s; sending SIGTERM to the program", why)
            self._stopping = time.monotonic()
            self._countdown.note_sigterm()
            if not self._plan.request.srun:
                process.terminate()
        if self._controller.job in self._signalled:
            return
        new = self._controller.steps() - self._signalled
        if self._plan.request.srun and not (new or self._signalled):
            is_late = time.monotonic() - self._stopping > _UNLISTED
            new = {self._controller.job} if is_late or self._controller.hides_steps() else set()
        self._signalled |= {step for step in new if self._controller.signal("TERM", [step])}

    def _explain(self, ending: Ending) -> None:
        if reason := restart_state.why_unsaved(ending):
            if self._job.is_running and not self._may_requeue:  # otherwise the requeue says it
                _log.warning("%s", reason)
        elif ending.interrupted and ending.status != StoppedError.status:
            # Behind torchrun or a shell, a program that has saved has another status too.
            _log.log(
                logging.INFO if ending.status else logging.WARNING,
                "without a Checkpointer, the program itself must save at the signal: Lightning by "
                "ModelCheckpoint(save_on_exception=True), Trainer by enable_jit_checkpoint=True",
            )
        if not ending.status:
            _log.info("status 0 after a signal does not show that the program has finished")

    def _note_begin(self) -> None:
        self._has_begun = True
        if self._countdown.schedule.is_trial:
            _log.info("the program has twice ended with 0 regardless of a signal; it may end first")
            self._history.note_trial()

    def _note_late_start(self) -> None:
        """Count a start without the program, if the time limit is the reason."""
        job = self._job
        is_due = self._action(job.hosts) is not Action.WAIT
        is_disturbed = self._has_request or job.preempted
        # Of a job that is ending, Slurm lists only the nodes that are still busy.
        has_shrunk = job.is_running and job_steps.has_shrunk(self._controller.environ, job.hosts)
        if is_due and not (is_disturbed or has_shrunk):
            self._history.note_late_start()

    def _remember(self, ending: Ending) -> None:
        """Note for the next start how the program has answered the signal of the time limit."""
        is_cut_short = ending.node_lost or (ending.killed and self._stopping is None)
        if self._has_request or self._job.preempted or is_cut_short:
            self._history.note_disturbance()
        elif not (ending.status or ending.result_missing) and (new := self._countdown.zero_exit()):
            self._history.note_zero_exit(new)

    def _await_state(self) -> None:
        """After a timeout only we can change the state, and Slurm leaves us few seconds."""
        if not self._job.timed_out:
            self._refresh(wait=True)

    def _refresh(self, *, wait: bool = False) -> None:
        begun = time.monotonic()
        answer = self._controller.await_state() if wait else self._controller.state()
        self._job, self._asked = answer or self._job, time.monotonic()
        self._countdown.note_answer(self._asked - begun)
        self._countdown.follow(self._job)
        self._note_timeout()

    def _note_timeout(self) -> None:
        """Let the SIGTERM of the time limit count as ours, and not as somebody's request."""
        if self._job.timed_out and self._stopping is None:
            self._is_stopped_by_limit = True
            self._has_request = False
            self._stopping = time.monotonic()
            self._countdown.note_sigterm()


def _status(process: subprocess.Popen[bytes], seconds: float) -> int | None:
    """Return the status of a process as a shell would; None if it runs on for so long."""
    with contextlib.suppress(subprocess.TimeoutExpired):
        status = process.wait(seconds)
        return status if status >= 0 else 128 - status
    return None


def _stamp(file: str | None, *, waits: bool = True) -> tuple[int, int] | None:
    """Return what changes when a file is written; None if it is missing or empty.

    If it `waits`, a passing error of the file system is not taken for a missing file.
    """
    with contextlib.suppress(OSError, FileSystemError):
        if file is not None:
            nfs.refresh(path := Path(file))
            about = retrying(path.stat, path) if waits else path.stat()
            return (about.st_ino, about.st_mtime_ns) if about.st_size else None
    return None
