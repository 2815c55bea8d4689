"""The layout of a step's messages, and its schedule: encode, swap, combine, swap, decode.

A long shard is cut into *segments*, each of which travels while the next is encoded. A segment has
a piece of each owner's range. Rows are quantized independently, so the segments change no bit.

Threads shorten the passes, but not the calls between them. So a rank with threads takes a *group*
of segments at a time. Its messages stay the same, and the peers need not know.
"""

import os
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import Any, NamedTuple

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.core.tags import Tag
from paropt_hpc.comm.gpu.collectives import swap_in_step
from paropt_hpc.comm.transfers.point_to_point import Addressed, Message, post
from paropt_hpc.exchange.hierarchical.node_sum import NodePeers
from paropt_hpc.exchange.reduce_scatter import Peers, cut, ranges_of
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.backend import implementation
from paropt_hpc.kernels.few_bits import ROW

_MIN_ROWS = 1024  # of a message, so that its bytes outweigh its calls
_MAX_SEGMENTS, _IN_FLIGHT, _LATE_SECONDS = 16, 3, 5e-4
_GROUPS = 4  # about so many are needed for the messages to travel during the passes

Swap = tuple[list[Array], list[Array]]  # what goes to each peer, and what comes from it


Pass = Callable[[range], None]  # the work on the segments with these numbers


def segment_count(n: int, peers: int) -> int:
    """Return the number of segments for a shard of n entries."""
    unit = ROW * (peers if peers > 2 else 1)
    length = unit * max(_MIN_ROWS, -(-n // (unit * _MAX_SEGMENTS)))
    return max(1, -(-n // length))


class Cuts(NamedTuple):
    """The pieces of a shard, for the native code, which reads this by position."""

    peers: int
    position: int  # of this rank among them
    segments: int
    borders: Array  # in rows: owner by owner, segment by segment


def cuts_of(ranges: list[slice], position: int, count: int) -> Cuts:
    """Return those of the `Layout` of all `count` segments."""
    owners = ranges if len(ranges) > 2 else ranges[:1]
    ends = [_piece_of(one, number, count).stop for one in owners for number in range(count)]
    return Cuts(len(ranges), position, count, np.array([0, *ends], np.int64) // ROW)


class Buffers(NamedTuple):
    """The messages of a step, with `record` bytes for each row."""

    sent: Array  # two peers may leave it empty, and then encode straight into `arrived`
    arrived: Array  # the owned piece from each peer, segment after segment
    result: Array  # the messages of all owners, which may overwrite `sent`
    record: int

    def of(self, message: Array, piece: slice) -> Array:
        """Return the records of some entries."""
        return message[piece.start // ROW * self.record : piece.stop // ROW * self.record]


class Run(NamedTuple):
    """Consecutive entries, which a kernel takes in one call."""

    entries: slice
    sent: Array  # this rank's message of them
    result: Array  # the messages that give their mean


class Layout:
    """The `number`-th of `count` segments, as the peer at this `position` sees it.

    `ranges` has the range of each peer. Two peers both have the whole shard.

    Attributes
    ----------
    pieces : list of slice
        The entries of each owner.
    owned, in_range : slice
        This rank's piece, counted from the start of the shard and from that of its range.
    arrived, combined : array
        The messages of all peers for that piece, and the one that an owner makes of them.
    runs : list of Run
        What this rank encodes and decodes.
    swaps : list
        What goes to each peer and comes from it, in the one or two stages of a step.
    """

    def __init__(
        self, buffers: Buffers, ranges: list[slice], position: int, number: int, count: int
    ) -> None:
        peers = len(ranges)
        self.position = position
        self.pieces = [_piece_of(one, number, count) for one in ranges]
        self.owned = self.pieces[position]
        begin = ranges[position].start
        at = self.in_range = slice(self.owned.start - begin, self.owned.stop - begin)
        self.arrived = buffers.of(buffers.arrived, slice(peers * at.start, peers * at.stop))
        incoming = cut(self.arrived, [len(self.arrived) // peers] * peers)
        if peers <= 2:
            own = buffers.of(buffers.sent, self.owned) if len(buffers.sent) else incoming[position]
            self.swaps: list[Swap] = [([own] * peers, incoming)]
            self.runs = [Run(self.owned, own, self.arrived)]
            return
        sent = [buffers.of(buffers.sent, piece) for piece in self.pieces]
        results = [buffers.of(buffers.result, piece) for piece in self.pieces]
        self.combined = results[position]
        self.swaps = [(sent, incoming), ([self.combined] * peers, results)]
        whole = Run(slice(0, ranges[-1].stop), buffers.sent, buffers.result)
        self.runs = list(map(Run, self.pieces, sent, results)) if count > 1 else [whole]

    def deliver_own_message(self) -> None:
        """Put it among those that arrive. A blocking swap does so by itself."""
        own, among_arrived = (way[self.position] for way in self.swaps[0])
        if own is not among_arrived:
            among_arrived[:] = own


def _piece_of(whole: slice, number: int, count: int) -> slice:
    piece = ranges_of(whole.stop - whole.start, count, ROW)[number]
    return slice(whole.start + piece.start, whole.start + piece.stop)


class _Group(NamedTuple):
    """Segments that go through each pass together, and their sends and receives in each stage."""

    numbers: range
    stages: list[tuple[Addressed, Addressed]]


_Queue = deque[tuple[_Group, Message]]


class Pipeline:
    """Takes steps in these segments among the `peers`, which have these `ranks` in `comm`.

    Attributes
    ----------
    volumes : list
        The bytes that this rank sends and receives in each stage.
    bytes_sent : int
        In a whole step.
    """

    def __init__(
        self, comm: Communicator, peers: Peers, ranks: Sequence[int], segments: Sequence[Layout]
    ) -> None:
        self._peers = peers
        self._transport = comm.transport
        self._ranks = ranks
        self._swaps = [segment.swaps for segment in segments]
        self._others = *range(peers.rank + 1, peers.size), *range(peers.rank)
        self.volumes = [
            [sum(len(swap[way][peer]) for swap in stage for peer in self._others) for way in (0, 1)]
            for stage in zip(*self._swaps, strict=True)
        ]
        self.bytes_sent = sum(sent for sent, _ in self.volumes)
        self._groups: dict[int, list[_Group]] = {}  # by their length

    def run(self, encode: Pass, combine: Pass, decode: Pass, threads: int = 1) -> None:
        """Take a step whose passes have so many threads; collective over the peers.

        If there are several segments, `encode` must also deliver this rank's own message.
        """
        peers = self._peers
        if len(self._swaps) == 1:  # blocking swaps also work on a GPU, and without MPI
            for work, swap in zip((encode, combine), self._swaps[0], strict=False):
                work(range(1))
                is_on_host = isinstance(swap[0][0], np.ndarray)
                if is_on_host or not swap_in_step(self._transport, self._ranks, *swap):
                    peers.swap(*swap)
            decode(range(1))
            return
        for volume in self.volumes:
            self._transport.count_start("swap", self._transport.begin(), *volume)
        patience = peers.outlasting(stages=1) if isinstance(peers, NodePeers) else nullcontext()
        with patience, self._transport.guard:
            self._overlap(self._groups_for(threads), encode, combine, decode)

    def _groups_for(self, threads: int) -> list[_Group]:
        count = len(self._swaps)
        length = min(threads, -(-count // _GROUPS))
        if length not in self._groups:
            starts = range(0, count, length)
            self._groups[length] = [self._group(range(count)[i : i + length]) for i in starts]
        return self._groups[length]

    def _group(self, numbers: range) -> _Group:
        def addressed(ways: Sequence[list[Array]]) -> Addressed:
            return [(self._ranks[i], way[i]) for way in ways for i in self._others if way[i].size]

        stages = []
        for swaps in zip(*(self._swaps[number] for number in numbers), strict=True):
            outgoing, incoming = zip(*swaps, strict=True)
            stages.append((addressed(outgoing), addressed(incoming)))
        return _Group(numbers, stages)

    def _overlap(self, groups: list[_Group], encode: Pass, combine: Pass, decode: Pass) -> None:
        waiting, sent, results = deque(groups), _Queue(), _Queue()
        while waiting or sent or results:
            has_room = waiting and len(sent) + len(results) < _IN_FLIGHT
            ready = None if has_room else self._poll(sent, results)
            if waiting and not ready:  # a long link needs more in flight
                encode((group := waiting.popleft()).numbers)
                queue = sent if len(group.stages) > 1 else results
                queue.append((group, post(self._transport, Tag.SWAP, *group.stages[0])))
                continue
            group, message = (queue := ready or sent or results).popleft()
            message.wait("swap")
            if queue is results:
                decode(group.numbers)
                continue
            combine(group.numbers)
            results.append((group, post(self._transport, Tag.SWAP_BACK, *group.stages[1])))

    def _poll(self, *queues: _Queue) -> _Queue | None:
        """Return a queue whose first message ends soon. MPI moves data only inside its calls."""
        began, found = time.perf_counter(), None
        while not found and time.perf_counter() - began < _LATE_SECONDS:
            if not (found := next((one for one in queues if one and one[0][1].Test()), None)):
                os.sched_yield()
        self._transport.count_wait("swap", began)
        return found


class LateBuffers:
    """The memory in which each group of segments in flight keeps its late messages."""

    def __init__(self) -> None:
        self._free: list[Array] = []
        self._bytes = 0

    def take(self, size: int) -> Array:
        """Return at least so many bytes. Those used last are most likely in the cache."""
        if size > self._bytes:
            self._free = []
            self._bytes = size
        return self._free.pop() if self._free else np.empty(self._bytes, np.uint8)

    def give_back(self, room: Array) -> None:
        """Keep a room for the next group."""
        self._free.append(room)


def run_passes(
    pipeline: Pipeline, passes: Any, rooms: LateBuffers | None = None, *, decodes: bool = True
) -> float:
    """Take a step with a native ``StepPasses``; collective over the peers.

    It returns a bound on the first entries of the mean's blocks. Without `rooms`, the first pass
    applies any late messages.
    """
    taken: dict[int, Array] = {}  # by the first segment of a group
    peaks = [0.0]

    def encode(group: range) -> None:
        if rooms is not None:
            taken[group.start] = rooms.take(passes.room_bytes(len(group)))
        passes.encode(group.start, group.stop, taken.get(group.start))

    def combine(group: range) -> None:
        passes.combine(group.start, group.stop, taken.get(group.start))

    def decode(group: range) -> None:
        if decodes:
            peaks.append(passes.decode(group.start, group.stop, taken.get(group.start)))
        if rooms is not None:
            rooms.give_back(taken.pop(group.start))

    pipeline.run(encode, combine, decode, implementation().openmp_threads())
    return max(peaks)
