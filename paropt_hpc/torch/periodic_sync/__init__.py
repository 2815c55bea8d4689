"""Training on a slow network: ranks train alone, and exchange their largest changes meanwhile.

A step passes through five files: ``sync`` (the class), ``rounds`` (the order of things),
``streaming`` (what is sent), ``outer_optimizer`` (the arithmetic) and ``collective`` (how it
travels). docs/architecture.md has the map of the others.
"""

from paropt_hpc.torch.periodic_sync.replica_group import node_group
from paropt_hpc.torch.periodic_sync.report import Report
from paropt_hpc.torch.periodic_sync.settings import largest_changes
from paropt_hpc.torch.periodic_sync.sync import PeriodicSync

__all__ = ["PeriodicSync", "Report", "largest_changes", "node_group"]
