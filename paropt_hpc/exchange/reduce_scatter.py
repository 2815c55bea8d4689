"""An all-reduce of compressed messages, whose traffic does not grow with the number of ranks.

Each rank owns a range of the vector. It receives that range from all ranks, combines the messages
into one, and sends the result to all: a reduce-scatter and an all-gather [1]_ whose reduction is
the caller's. A rank sends ``2 (P - 1) / P`` times the bytes of a whole message.

References
----------
.. [1] R. Thakur, R. Rabenseifner and W. Gropp, "Optimization of collective communication
   operations in MPICH", IJHPCA 19(1), 2005.
"""

from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate, pairwise
from typing import Any, NamedTuple, Protocol

from paropt_hpc.kernels.arrays import Array


class Peers(Protocol):
    """Ranks that can swap bytes, such as a `Communicator`."""

    rank: int
    size: int

    def swap(self, outgoing: Sequence[Array], incoming: Sequence[Array]) -> None:
        """Send bytes to each rank, and fill a buffer of the right size from each; collective."""


class Combined(NamedTuple):
    """What an owner sends to all, and where the results of all owners go."""

    own: Array
    results: Sequence[Array] | None = None  # a buffer for each; or None, and their `lengths`
    lengths: Any = None


def reduce_at_owners(
    peers: Any,
    ranges: Sequence[Array],
    arrived: Sequence[Array] | None,
    combine: Callable[[Sequence[Array]], Combined | None],
) -> Sequence[Array] | None:
    """Send each range to its owner, and return the results of all owners; collective.

    `ranges` has this rank's bytes for each owner, and `arrived` a buffer for those of each rank.
    If buffers are left out, `peers` must be a `Communicator`, and a small collective tells the
    lengths. `combine` gets what has arrived. It may return None on all ranks, which ends the call.
    """
    if arrived is None:
        arrived = peers.alltoall_bytes(ranges)
    else:
        peers.swap(ranges, arrived)
    if (combined := combine(arrived)) is None:
        return None
    if combined.results is None:
        return peers.allgather_bytes(combined.own, combined.lengths)
    peers.swap([combined.own] * peers.size, combined.results)
    return combined.results


def shards_of(peers: Peers, n: int, unit: int, turn: int) -> list[slice]:
    """Return the shards of a message for `allreduce`, as `ranges_of` does.

    Two ranks need no owners: each sends all to the other, for the same bytes and one latency.
    """
    return ranges_of(n, peers.size if peers.size > 2 else 1, unit, turn)


def allreduce(
    peers: Peers,
    sizes: Sequence[int],
    buffer: Callable[[int, int], Array],
    pack: Callable[[int | None, Array], None],
    combine: Callable[[int, Array, Array], None],
) -> Array:
    """Return the same messages on all ranks, one after the other; collective.

    `sizes` are the bytes of the shards, and ``buffer(number, size)`` gives one of two buffers.
    ``pack(owned, out)`` writes this rank's message, and ``combine(owned, arrived, out)`` the shard
    that it owns, from that shard of each rank.
    """
    rank, count = peers.rank, peers.size
    if len(sizes) == 1:
        messages = cut(both := buffer(0, count * sizes[0]), [sizes[0]] * count)
        pack(None, messages[rank])
        peers.swap([messages[rank]] * count, messages)
        return both
    whole, arrived = buffer(0, sum(sizes)), buffer(1, count * sizes[rank])
    pack(rank, whole)
    peers.swap(shards := cut(whole, sizes), cut(arrived, [sizes[rank]] * count))
    combine(rank, arrived, shards[rank])
    peers.swap([shards[rank]] * count, shards)
    return whole


def bytes_sent(peers: Peers, sizes: Sequence[int]) -> int:
    """Return what this rank sends in `allreduce`."""
    return sum(sizes) + (peers.size - 2) * sizes[peers.rank % len(sizes)]


def ranges_of(n: int, size: int, unit: int = 1, turn: int = 0) -> list[slice]:
    """Divide n entries among `size` owners, in whole units but for the last.

    Some ranges are a unit longer. They begin at the owner `turn`, so that a caller with several
    vectors can spread them.
    """
    each, longer = divmod(-(-n // unit), size)
    lengths = (unit * (each + ((rank - turn) % size < longer)) for rank in range(size))
    return [slice(min(a, n), min(b, n)) for a, b in pairwise(accumulate(lengths, initial=0))]


def cut(buffer: Array, lengths: Iterable[int]) -> list[Array]:
    """Return consecutive views of a vector, from its start."""
    return [buffer[a:b] for a, b in pairwise(accumulate(lengths, initial=0))]
