"""Training on a slow network: ranks train alone, and exchange their largest changes meanwhile.

Follow a step from ``sync`` (the class) through ``rounds`` (what is sent when) to ``rule`` (the
arithmetic, without communication) and ``link`` (how messages travel).
"""

from paropt_hpc.torch.periodic_sync.settings import largest_changes
from paropt_hpc.torch.periodic_sync.sync import PeriodicSync
from paropt_hpc.torch.periodic_sync.team import node_group

__all__ = ["PeriodicSync", "largest_changes", "node_group"]
