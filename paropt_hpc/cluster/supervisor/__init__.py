"""``paropt run``: starts a program in a Slurm job, and sees it through to its end.

`batch_script`, `plan`, `advice`, `decisions` and `steps` are pure: what to run, what to do next,
and by which commands. `controller` asks Slurm, which alone decides what nodes belong to the job.
`start` prepares the loop of `supervision`, and `standby` takes that over if its node fails.
On each rank `_task` starts the program, and `_records` holds how the ranks have ended.
"""

from paropt_hpc.cluster.supervisor.plan import Request
from paropt_hpc.cluster.supervisor.start import supervise

__all__ = ["Request", "supervise"]
