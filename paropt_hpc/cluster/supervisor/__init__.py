"""``paropt run``: starts a program in a Slurm job, and sees it through to its end.

`plan`, `decisions` and `steps` are pure: what to run, what to do next, and by which commands.
`controller` asks Slurm, which alone decides what nodes belong to the job. `supervision` is the
loop that joins them, and `standby` takes it over if the node of the batch script fails.
"""

from paropt_hpc.cluster.supervisor.plan import Request
from paropt_hpc.cluster.supervisor.start import supervise

__all__ = ["Request", "supervise"]
