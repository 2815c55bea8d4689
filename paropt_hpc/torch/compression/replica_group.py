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
    """The ranks that average with each other; creation is collective.

    Parameters
    ----------
    group : ProcessGroup
        The replicas of this rank's parameters.
    agreeing : ProcessGroup, optional
        All ranks that must choose the same bits, if they are more.

    Attributes
    ----------
    speaks : bool
        Whether this rank prints.
    are_all : bool
        Whether all ranks of the job agree with these.
    elsewhere : set of int
        The ranks of the job that are known to be on other nodes.
    """

    def __init__(self, group: dist.ProcessGroup, agreeing: dist.ProcessGroup | None) -> None:
        self._replicas = connect(group)
        self._agreeing = self._replicas if agreeing is None else connect(agreeing)
        self.group, self.nodes = group, Nodes(self.replicas())
        self.members = dist.get_process_group_ranks(group)
        self.speaks = self._agreeing.rank() == 0
        self.are_all = self._agreeing.comm.size == dist.get_world_size()
        known = dist.get_process_group_ranks(group if agreeing is None else agreeing)
        nodes = self.nodes if agreeing is None else Nodes(self.agreeing())
        self.elsewhere = set(known) - {known[rank] for rank in nodes.alike(nodes.leaders)}

    def replicas(self) -> Communicator:
        """Return the communicator of the group, once it is free."""
        self._wait()
        return self._replicas.comm

    def agreeing(self) -> Communicator:
        """Return the communicator of all that must agree, once it is free."""
        self._wait()
        return self._agreeing.comm

    def largest(self, values: Sequence[float]) -> list[float]:
        """Return the largest of each value on any rank; collective."""
        self.agreeing().allreduce(largest := np.array(values, np.float64), "max")
        found: list[float] = largest.tolist()
        return found

    def layout(self) -> list[int]:
        """Return numbers that differ if a state was saved by other ranks or nodes; local."""
        return [self._agreeing.comm.size, *self.members, *self.nodes.leaders]

    def say(self, text: str) -> None:
        """Print a line on the first rank."""
        if self.speaks:
            _log.warning("compress_gradients: %s", text)

    def _wait(self) -> None:
        """Wait for the script's own collectives, which may use the same communicators."""
        for connection in self._replicas, self._agreeing:
            connection.sequence.run(lambda: None)
