"""An idle job step that shows whether Slurm has signalled the steps of the job.

``scancel --signal``, ``#SBATCH --signal`` and a preemption reach the ranks but not the batch
script, and the status of the ranks does not always tell.

The step is named ``paropt-signal-monitor``, and needs Slurm 22.05. Without it, such a job is
requeued only if the ranks exit with status 0 or 75.
"""

import contextlib
import logging
import signal
import subprocess
from collections.abc import Sequence

from paropt_hpc.cluster.slurm_commands import await_lines
from paropt_hpc.cluster.supervisor import job_steps
from paropt_hpc.cluster.supervisor.scontrol import SIGNAL_MONITOR, Controller

_log = logging.getLogger(__name__)

_PATIENCE = 10  # seconds for the step to start, and to end
_READY = "the monitor is ready"
_USERS_SIGNALS = {signal.SIGHUP, signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2}


class SignalMonitor:
    """Runs ``cat`` on the node of this process, until `close` or one of `stop_signals` ends it."""

    def __init__(
        self, controller: Controller, hosts: Sequence[str], stop_signals: Sequence[int]
    ) -> None:
        self._srun: subprocess.Popen[bytes] | None = None
        if not controller.has_overlapping_steps():
            return  # the program would wait for ever for the memory of this step
        node = own if (own := controller.environ.get("SLURMD_NODENAME", "")) in hosts else hosts[0]
        where = "--nodes=1", f"--nodelist={node}", "--input=all"
        # It must outlive a signal that only asks for a checkpoint, or it would miss a later one.
        others = " ".join(f"{one:d}" for one in sorted(_USERS_SIGNALS) if one not in stop_signals)
        echo = "sh", "-c", f"trap '' {others}; exec cat"
        self._srun = subprocess.Popen(
            [*job_steps.on_each_node([node], SIGNAL_MONITOR), *where, *echo],
            env=job_steps.helper_environment(controller.environ, hosts),
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )
        if not _await_echo(self._srun):
            _log.warning(
                "the step %s has not started, so status 0 after `scancel --signal` may count as "
                "finished; give paropt run the option --result",
                SIGNAL_MONITOR,
            )

    @property
    def number(self) -> int:
        """The number of the signal that has ended the step, or 0."""
        return max(0, (self._srun.poll() or 0) - 128) if self._srun else 0

    def close(self) -> None:
        """End the step."""
        if self._srun is None:
            return
        try:
            self._srun.communicate(timeout=_PATIENCE)
        except subprocess.TimeoutExpired:
            self._srun.kill()
            self._srun.wait()


def _await_echo(srun: subprocess.Popen[bytes]) -> bool:
    """Wait until the step runs, so that no signal reaches the program alone; False if in vain."""
    assert srun.stdin is not None
    with contextlib.suppress(BrokenPipeError):
        srun.stdin.write(f"{_READY}\n".encode())
    return bool(await_lines(srun, _READY, 1, _PATIENCE))
