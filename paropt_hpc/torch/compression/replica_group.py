"""The ranks of one `compress_gradients`: where they are, and how they agree."""

import logging
from collections.abc import Sequence

import numpy as np
import torch.distributed as dist

from paropt_hpc.comm import Communicator
from paropt_hpc.torch.compression.streams import Nodes
from paropt_hpc.torch.connection import connect

_log = logging.getLogger(__name__)


class Ranks:
    """The `group` of replicas that average with each other; creation is collective.

    `agreeing` has all ranks that must choose the same bits, if they are more, and `are_all` tells
    whether that is the whole job. The job's ranks `elsewhere` are known to be on other nodes.
    """

    def __init__(self, group: dist.ProcessGroup, agreeing: dist.ProcessGroup | None) -> None:
        self._replicas = connect(group)
        self._agreeing = self._replicas if agreeing is None else connect(agreeing)
        self.group, self.nodes = group, Nodes(self.replicas())
        self.members = dist.get_process_group_ranks(group)
        self.speaks = self._agreeing.comm.rank == 0
        self.are_all = self._agreeing.comm.size == dist.get_world_size()
        known = dist.get_process_group_ranks(group if agreeing is None else agreeing)
        nodes = self.nodes if agreeing is None else Nodes(self.agreeing())
        self.elsewhere = set(known) - {known[rank] for rank in nodes.alike(nodes.leaders)}

    def replicas(self) -> Communicator:
        """Return the communicator of the group, once it is free."""
        self._agreeing.when_idle()
        return self._replicas.when_idle()

    def agreeing(self) -> Communicator:
        """Return the communicator of all that must agree, once it is free."""
        self._replicas.when_idle()
        return self._agreeing.when_idle()

    def largest(self, values: Sequence[float]) -> list[float]:
        """Return the largest of each value on any rank; collective."""
        self.agreeing().allreduce(largest := np.array(values, np.float64), "max")
        return largest.tolist()

    def layout(self) -> list[int]:
        """Return numbers that differ if a state was saved by other ranks or nodes; local."""
        return [self._agreeing.comm.size, *self.members, *self.nodes.leaders]

    def say(self, text: str) -> None:
        """Print a line on the first rank."""
        if self.speaks:
            _log.warning("compress_gradients: %s", text)
