"""Training on a slow network: ranks train alone, and exchange their largest changes meanwhile.

A step passes through five files: ``sync`` (the class), ``rounds`` (the order of things),
``schemes`` (what is sent), ``outer_optimizer`` (the arithmetic) and ``collective`` (how it
travels).

Ranks that train as one, by DDP or FSDP2, are a *replica group*; ranks of different groups that
exchange messages are *peers*. Every collective decision rests on the message headers, which all
ranks see.

``checks`` watches for drift, missing exchanges, non-finite values and other traffic. ``device``
serves GPUs, and ``state`` checkpoints. ``parameter_edits``, ``reloaded_weights`` and ``step_hooks``
tell new weights from training. ``final_residuals`` and ``framework_sync`` decide when the residuals
are sent.
"""

from paropt_hpc.torch.periodic_sync.replica_group import node_group
from paropt_hpc.torch.periodic_sync.report import Report
from paropt_hpc.torch.periodic_sync.settings import largest_changes
from paropt_hpc.torch.periodic_sync.sync import PeriodicSync

__all__ = ["PeriodicSync", "Report", "largest_changes", "node_group"]
