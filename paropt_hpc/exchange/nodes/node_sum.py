"""The collectives of `Nodes.average` on one communicator, which thus keeps timeout and traffic."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.comm._node import (
    gather_in_node,
    nodes_of,
    reduce_in_node,
    takes_arrays,
    with_arrays,
)
from paropt_hpc.comm.gpu._device_transport import connect
from paropt_hpc.errors import CollectiveTimeout, RankFailed
from paropt_hpc.exchange.nodes.layout import Nodes
from paropt_hpc.exchange.owners import ranges_of
from paropt_hpc.kernels import device
from paropt_hpc.kernels.arrays import Array, Scratch
from paropt_hpc.kernels.few_bits import ROW

_NOTHING = np.empty(0, np.uint8)
_TIMED_OUT = "its exchange timed out: "
_GRACE_SECONDS = 1.5  # in which `Communicator.interrupt` reaches all ranks


def leaders_of(comm: Communicator) -> list[int]:
    """Return the first rank of each rank's node; on a single node, every rank counts as one."""
    leaders = list(range(comm.size))
    if 1 < comm.shape.nodes < comm.size and comm._transport.has_mpi:
        for node in nodes_of(comm):
            for rank in node:
                leaders[rank] = node[0]
    return leaders


def common_module(comm: Communicator, xp: Any) -> Any:
    """Return the array module in which nodes sum: NumPy unless all ranks have a GPU; collective."""
    transport = comm._transport
    transport.begin()
    with transport.guard:
        if transport.on_any_rank(xp is np):
            return np
    connect(transport, xp.empty(1, np.uint8))  # later, only some ranks call at a time
    return xp


def _are_even(shares: Sequence[slice]) -> bool:
    lengths = [one.stop - one.start for one in shares]
    return max(lengths) * len(lengths) <= 3 * sum(lengths)


class NodePeers:
    """The ranks of a communicator that have the local rank of this one, as `owners.Peers`."""

    def __init__(self, comm: Communicator, nodes: Nodes) -> None:
        self._comm, self._nodes, self._ranks = comm, nodes, nodes.alike(nodes.local_ranks)
        self.rank, self.size = self._ranks.index(comm.rank), len(self._ranks)
        self._room = Scratch()

    def swap(self, outgoing: Sequence[Array], incoming: Sequence[Array]) -> None:
        """Send bytes to each peer, and fill a buffer from each; collective over the peers."""
        nothing = device.vector(incoming[0])[:0] if device.is_device(incoming[0]) else _NOTHING
        sent: list[Array] = [nothing] * self._comm.size
        filled = sent.copy()
        for rank, one, other in zip(self._ranks, outgoing, incoming, strict=True):
            sent[rank], filled[rank] = one, other
        with self._outlasting(stages=1):
            self._comm.swap(sent, filled)

    def average(
        self, vector: Array, shares: Sequence[slice], between_nodes: Callable[[Array], int]
    ) -> None:
        """Run `Nodes.average` on a vector; collective over the communicator."""
        with self.sharing_timeouts():
            self._nodes.average(vector, shares, self._reduce, between_nodes, self._gather)

    @contextmanager
    def sharing_timeouts(self) -> Iterator[None]:
        """Return the context of a step.

        Only the node of a missing rank knows who it is, while the others would blame their peers.
        So the first timeout is passed on to all ranks.
        """
        try:
            yield
        except CollectiveTimeout as error:
            self._comm.interrupt(f"{_TIMED_OUT}{error}")
            raise
        except RankFailed as error:
            if timeout := str(error).partition(_TIMED_OUT)[2]:
                raise CollectiveTimeout(timeout) from error
            raise

    def takes_lists(self, shares: Sequence[slice], nbytes: int) -> bool:
        """Return whether `summed` and `spread` take a list of arrays for the vector; local."""
        return _are_even(shares) and takes_arrays(self._comm, nbytes)

    def summed(self, source: Array, shares: Sequence[slice]) -> Array:
        """Return this rank's share of the node's sum: inside a vector, but apart from a list."""
        share = shares[self._nodes.local_rank]
        if not isinstance(source, list):
            self._reduce(source, shares)
            return source[share]
        own = self._room.take(share.stop - share.start, source[0].dtype, np)
        with_arrays(self._comm, source, shares, own, reduces=True)
        return own

    def spread(self, own: Array, target: Array, shares: Sequence[slice]) -> None:
        """Fill the target with the shares of all ranks; a vector already has that of this one."""
        if not isinstance(target, list):
            self._gather(target, shares)
            return
        with self._outlasting(stages=2):
            with_arrays(self._comm, target, shares, own, reduces=False)

    def _outlasting(self, stages: int) -> AbstractContextManager[None]:
        """Return a context whose waits end after those of so many earlier stages."""
        return self._comm.patience(self._comm.timeout + stages * _GRACE_SECONDS)

    def _reduce(self, vector: Array, shares: Sequence[slice]) -> None:
        if _are_even(shares):
            reduce_in_node(self._comm, vector, shares)
        else:  # a further copy costs less than leaving the sums to a few ranks
            even = ranges_of(len(vector), len(shares), ROW)
            reduce_in_node(self._comm, vector, even)
            gather_in_node(self._comm, vector, even)

    def _gather(self, vector: Array, shares: Sequence[slice]) -> None:
        if not self._comm._transport.failed:  # else it would hide the error that is being raised
            with self._outlasting(stages=2):
                gather_in_node(self._comm, vector, shares)
