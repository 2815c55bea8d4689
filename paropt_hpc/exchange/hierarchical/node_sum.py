"""The sum of a vector over the ranks of a node, of which each rank sends one shard to its peers."""

from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.intra_node import gather_arrays, gather_in_node, reduce_arrays, reduce_in_node
from paropt_hpc.errors import CollectiveTimeout, RankFailed
from paropt_hpc.exchange.hierarchical.layout import Nodes
from paropt_hpc.exchange.reduce_scatter import ranges_of
from paropt_hpc.kernels import arrays, device
from paropt_hpc.kernels.array_list import Vector, copy_vector, is_list
from paropt_hpc.kernels.few_bits import ROW

_TIMED_OUT = "its exchange timed out: "
_SHORT_SUM = 1 << 16  # entries, which take about as long to add as a further collective
_GRACE_SECONDS = 1.5  # in which `Communicator.interrupt` reaches all ranks

_NOTHING = np.empty(0, np.uint8)


class NodeSum:
    """A reduce-scatter and an all-gather inside each node.

    A step of any method is::

        with node:
            own = node.reduce(vector, shards)
            ...  # exchange `own` with other nodes
            node.gather(vector, shards, own)

    `shards` has a slice for each rank of the node, which may be empty. Only the node of a missing
    rank knows who it is, while the others would blame their peers. So the ``with`` block passes the
    first timeout on to all ranks.
    """

    def __init__(self, comm: Communicator, nodes: Nodes) -> None:
        self.comm, self.nodes, self._room = comm, nodes, arrays.Scratch()

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, CollectiveTimeout):
            self.comm.interrupt(f"{_TIMED_OUT}{error}")
        elif isinstance(error, RankFailed) and (timeout := str(error).partition(_TIMED_OUT)[2]):
            raise CollectiveTimeout(timeout) from error

    def reduce(
        self, source: Vector, shards: Sequence[slice], divisor: int = 1, *, in_place: bool = True
    ) -> arrays.Array:
        """Return this rank's shard of the divided sum. A list is never changed."""
        shard = shards[self.nodes.local_rank]
        if not in_place or is_list(source):
            if are_even(shards) and self.comm.transport.group is not None:
                return self._reduce_apart(source, shards, divisor, source.dtype)
            source = copy_vector(source, self._room.take(source.size, source.dtype))
        if are_even(shards):
            reduce_in_node(self.comm, source, shards, divisor)
        else:  # a further copy costs less than leaving the sums to a few ranks
            even = ranges_of(len(source), len(shards), ROW)
            reduce_in_node(self.comm, source, even, divisor)
            gather_in_node(self.comm, source, even)
        return source[shard]

    def reduce_in_little_memory(
        self, source: Vector, shards: Sequence[slice], *, in_place: bool
    ) -> arrays.Array:
        """Do the same, but never in a copy of the whole vector if the node has shared memory."""
        if self.comm.transport.group is None or device.is_device(source):
            return self.reduce(source, shards, in_place=in_place)
        if not in_place or is_list(source):
            return self._reduce_apart(source, shards, 1, source.dtype)
        reduce_in_node(self.comm, source, shards)  # as the ranks that sum apart do, for any shards
        return source[shards[self.nodes.local_rank]]

    def reduce_as_float32(self, source: Vector, shards: Sequence[slice]) -> arrays.Array:
        """Do what `reduce` does, on a source of float64 that is rounded to float32 first."""
        if are_even(shards) and self.comm.transport.group is not None:
            return self._reduce_apart(source, shards, 1, np.float32)
        with np.errstate(over="ignore"):
            vector = self.room(source.size, np.float32)
            return self.reduce(copy_vector(source, vector), shards)

    def _reduce_apart(
        self, source: Vector, shards: Sequence[slice], divisor: int, dtype: Any
    ) -> arrays.Array:
        shard = shards[self.nodes.local_rank]
        own = self.room(shard.stop - shard.start, dtype)
        reduce_arrays(self.comm, source, shards, own, divisor)
        return own

    def room(self, n: int, dtype: Any) -> arrays.Array:
        """Return the memory for a sum that is not in place."""
        return self._room.take(n, dtype)

    def free_scratch(self) -> None:
        """Free the memory for sums that are not in place."""
        self._room = arrays.Scratch()

    def gather(self, target: Vector, shards: Sequence[slice], own: Any = None) -> None:
        """Fill the target with the shards of all ranks; this rank's is there, or in `own`."""
        if self.comm.transport.failed and own is None:
            return  # a further error would hide the one that is being raised
        with self.outlasting(stages=2):
            if own is None or device.is_device(own):
                gather_in_node(self.comm, target, shards)
            elif self.comm.transport.group is not None:
                gather_arrays(self.comm, target, shards, own)
            else:
                vector = target.room() if is_list(target) else target
                vector[shards[self.nodes.local_rank]] = own
                gather_in_node(self.comm, vector, shards)
                copy_vector(vector, target)

    def outlasting(self, stages: int) -> AbstractContextManager[None]:
        """Return a context with a longer timeout, so that earlier stages time out first."""
        return self.comm.patience(self.comm.timeout + stages * _GRACE_SECONDS)


def are_even(shards: Sequence[slice]) -> bool:
    """Return whether the ranks should sum these shards as they are, rather than even ones."""
    lengths = [one.stop - one.start for one in shards]
    busiest = max(lengths) * len(lengths)  # the entries that one rank would read
    return busiest <= max(3 * sum(lengths), ROW * len(lengths), _SHORT_SUM)


def on_host(saved: Any) -> NDArray[Any]:
    """Return a vector of a state as NumPy's; a caller may have stored it as a list or a tensor."""
    return arrays.to_host(saved) if device.is_device(saved) else np.asarray(saved)


class NodePeers(NodeSum):
    """Adds the messages to this rank's peers in the other nodes, as `reduce_scatter.Peers`."""

    def __init__(self, comm: Communicator, nodes: Nodes) -> None:
        super().__init__(comm, nodes)
        self._ranks = nodes.alike(nodes.local_ranks)
        self.rank, self.size = self._ranks.index(comm.rank), len(self._ranks)

    def swap(self, outgoing: Sequence[arrays.Array], incoming: Sequence[arrays.Array]) -> None:
        """Send bytes to each peer, and fill a buffer from each; collective over the peers."""
        nothing = device.vector(incoming[0])[:0] if device.is_device(incoming[0]) else _NOTHING
        sent: list[arrays.Array] = [nothing] * self.comm.size
        filled = sent.copy()
        for rank, one, other in zip(self._ranks, outgoing, incoming, strict=True):
            sent[rank], filled[rank] = one, other
        with self.outlasting(stages=1):
            self.comm.swap(sent, filled)
