"""An idle job step that shows whether Slurm has signalled the steps of the job.

``scancel --signal``, ``#SBATCH --signal`` and a preemption reach the ranks but not the batch
script, and the status of the ranks does not always tell.
"""

import subprocess
from collections.abc import Mapping, Sequence

from paropt_hpc.cluster.supervisor import steps
from paropt_hpc.cluster.supervisor.controller import WITNESS

__all__ = ["Witness"]

_PATIENCE = 10  # seconds for the step to end


class Witness:
    """Runs ``cat`` on the node of this process, until `close` ends its input."""

    def __init__(self, environ: Mapping[str, str], hosts: Sequence[str]) -> None:
        node = own if (own := environ.get("SLURMD_NODENAME", "")) in hosts else hosts[0]
        where = "--nodes=1", f"--nodelist={node}", "--input=all"
        self._srun = subprocess.Popen(
            [*steps.on_each_node([node], WITNESS), *where, "cat"],
            env=steps.helper_environment(environ, hosts),
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )

    def close(self) -> int:
        """End the step; return the number of the signal that has ended it before, or 0."""
        try:
            self._srun.communicate(timeout=_PATIENCE)
        except subprocess.TimeoutExpired:
            self._srun.kill()
            self._srun.wait()
        return max(0, self._srun.returncode - 128)
