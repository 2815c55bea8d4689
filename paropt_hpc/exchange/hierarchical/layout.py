"""Which ranks share a node, and which shard of a vector each of them sends to other nodes.

The *peers* of a rank are those with the same local rank in the other nodes. If nodes differ in
size, the smallest sets the number of shards.
"""

import logging
import math
import zlib
from collections import Counter
from collections.abc import Callable, Sequence

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.intra_node import nodes_of
from paropt_hpc.compress.arithmetic import scale
from paropt_hpc.exchange.reduce_scatter import ranges_of
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.few_bits import ROW

InNode = Callable[[Array, Sequence[slice]], object]
"""A collective of one node, in place on a vector of which each local rank has a shard."""


class _Given(set[str]):
    """The subjects on which a communicator has logged a warning."""


def needs_hint(comm: Communicator, hierarchical: bool | None) -> bool:
    """Return whether this is rank 0 on several nodes of several ranks, with the option unset."""
    return hierarchical is None and comm.rank == 0 and 1 < comm.shape.nodes < comm.size


def is_new(comm: Communicator, subject: str) -> bool:
    """Return True in the first call for this subject and communicator."""
    is_first = subject not in (given := comm.transport.cached(_Given))
    given.add(subject)
    return is_first


def log_hint(comm: Communicator, method: str, table: str, by_ranks: float, by_nodes: float) -> None:
    """Log, once for each method, the bytes that leave a node in a step."""
    if is_new(comm, method):
        logging.getLogger(__name__).warning(
            "paropt: %s treats each of %d ranks as a node, so the link of a node carries about "
            "%.3g MB per step; with hierarchical=True it would carry %.3g MB; set the option "
            "(%s.hierarchical in paropt train) to true or false to silence this",
            *(method, comm.size, by_ranks / 1e6, by_nodes / 1e6, table),
        )


def leaders_of(comm: Communicator) -> list[int]:
    """Return the first rank of each rank's node; on a single node, every rank counts as one."""
    leaders = list(range(comm.size))
    if 1 < comm.shape.nodes < comm.size and comm.transport.has_mpi:
        for node in nodes_of(comm):
            for rank in node:
                leaders[rank] = node[0]
    return leaders


class Nodes:
    """The nodes of all ranks, and the place of `rank` among them.

    Attributes
    ----------
    leaders, local_ranks : tuple of int
        For each rank the first rank of its node, and its own number within that node.
    count, shares : int
        The number of nodes, and of ranks in the smallest.
    checksum : int
        Tells a saved state whether the same ranks still share a node.
    key : str
        Names the saved state of this rank's shard: `Strategy.reshard` combines arrays by name.
    """

    def __init__(self, leaders: Sequence[int], rank: int) -> None:
        sizes: Counter[int] = Counter()
        local_ranks = []
        for leader in leaders:
            local_ranks.append(sizes[leader])
            sizes[leader] += 1
        self.leaders, self.local_ranks = tuple(leaders), tuple(local_ranks)
        self.rank, self.size = rank, len(leaders)
        self.local_rank, self.local_size = local_ranks[rank], sizes[leaders[rank]]
        self.count, self.shares = len(sizes), min(sizes.values())
        self.checksum = zlib.crc32(repr(self.leaders).encode())
        self.key = f"share {self.local_rank}"

    def alike(self, labels: Sequence[int]) -> list[int]:
        """Return the ranks that have the label of this one."""
        return [rank for rank, label in enumerate(labels) if label == labels[self.rank]]

    def shards_of(self, n: int, sender: int | None = None) -> list[slice]:
        """Return, for each rank of this node, the range of n entries that it sends to others.

        A `sender` has all of them.
        """
        if sender is not None:
            return [slice(0, n * (rank == sender)) for rank in range(self.local_size)]
        return self.padded(ranges_of(n, self.shares, ROW))

    def shard_of(self, n: int) -> slice:
        """Return the range of n entries that this rank sends to other nodes."""
        return self.shards_of(n)[self.local_rank]

    def padded(self, shards: list[slice]) -> list[slice]:
        """Return these shards, and an empty one for each further rank of this node."""
        return shards + [slice(0, 0)] * (self.local_size - len(shards))

    def average(
        self,
        vector: Array,
        shards: Sequence[slice],
        reduce: InNode,
        between_nodes: Callable[[Array], int],
        gather: InNode,
        *,
        may_overflow: bool = False,
    ) -> int:
        """Replace an array or a tensor by the mean of all ranks; return the bytes sent.

        `between_nodes` averages this rank's share with its peers, and returns those bytes.
        """
        own, weight = vector[shards[self.local_rank]], self.count / self.size
        # With this weight the mean of the nodes' sums is that of the ranks. It is cheaper on the
        # shard, but a sum of float16 numbers could overflow.
        if weight != 1 and may_overflow:
            vector *= weight
        if self.local_size > 1:
            reduce(vector, shards)
        if weight != 1 and not may_overflow:
            scale(own, weight)
        try:
            return between_nodes(own)
        except Exception:
            own[:] = math.nan  # for the node's other ranks, which must neither wait nor go on
            raise
        finally:
            if self.local_size > 1:
                gather(vector, shards)
