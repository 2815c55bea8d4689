"""The layout of a step's messages, and its schedule: encode, swap, combine, swap, decode.

A long share is cut into *segments*, each of which travels while the next is encoded. A segment has
a piece of each owner's range. Rows are quantized independently, so the segments change no bit.
"""

import os
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import NamedTuple

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.core._tags import Tag
from paropt_hpc.comm.transfers.point_to_point import Message, post
from paropt_hpc.exchange.nodes.shares import NodePeers
from paropt_hpc.exchange.owners import Peers, cut, ranges_of
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.few_bits import ROW

_MIN_ROWS = 1024  # of a message, so that its bytes outweigh its calls
_MAX_SEGMENTS, _IN_FLIGHT, _LATE_SECONDS = 16, 3, 5e-4

Swap = tuple[list[Array], list[Array]]  # what goes to each peer, and what comes from it


Pass = Callable[[int], None]  # the work on the segment with this number


def segment_count(n: int, peers: int) -> int:
    """Return the number of segments for a share of n entries."""
    unit = ROW * (peers if peers > 2 else 1)
    length = unit * max(_MIN_ROWS, -(-n // (unit * _MAX_SEGMENTS)))
    return max(1, -(-n // length))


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

    `ranges` has the range of each peer. Two peers both have the whole share.

    Attributes
    ----------
    pieces : list of slice
        The entries of each owner.
    owned, in_range : slice
        This rank's piece, counted from the start of the share and from that of its range.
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


def _piece_of(whole: slice, number: int, count: int) -> slice:
    piece = ranges_of(whole.stop - whole.start, count, ROW)[number]
    return slice(whole.start + piece.start, whole.start + piece.stop)


_Queue = deque[tuple[int, Message]]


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
        self._transport = comm._transport
        self._ranks = ranks
        self._swaps = [segment.swaps for segment in segments]
        self._others = *range(peers.rank + 1, peers.size), *range(peers.rank)
        self.volumes = [
            [sum(len(swap[way][peer]) for swap in stage for peer in self._others) for way in (0, 1)]
            for stage in zip(*self._swaps, strict=True)
        ]
        self.bytes_sent = sum(sent for sent, _ in self.volumes)

    def run(self, encode: Pass, combine: Pass, decode: Pass) -> None:
        """Take a step; collective over the peers."""
        peers = self._peers
        if len(self._swaps) == 1:  # blocking swaps also work on a GPU, and without MPI
            for work, swap in zip((encode, combine), self._swaps[0], strict=False):
                work(0)
                peers.swap(*swap)
            decode(0)
            return
        for volume in self.volumes:
            self._transport.count_start("swap", self._transport.begin(), *volume)
        patience = peers.outlasting(stages=1) if isinstance(peers, NodePeers) else nullcontext()
        with patience, self._transport.guard:
            self._overlap(encode, combine, decode)

    def _overlap(self, encode: Pass, combine: Pass, decode: Pass) -> None:
        waiting, sent, results = deque(range(len(self._swaps))), _Queue(), _Queue()
        while waiting or sent or results:
            has_room = waiting and len(sent) + len(results) < _IN_FLIGHT
            ready = None if has_room else self._poll(sent, results)
            if waiting and not ready:  # a long link needs more in flight
                encode(number := waiting.popleft())
                swaps = self._swaps[number]
                queue = sent if len(swaps) > 1 else results
                queue.append((number, self._post(Tag.SWAP, swaps[0])))
                own, among_arrived = (way[self._peers.rank] for way in swaps[0])
                if own is not among_arrived:
                    among_arrived[:] = own
                continue
            number, message = (queue := ready or sent or results).popleft()
            message.wait("swap")
            if queue is results:
                decode(number)
                continue
            combine(number)
            results.append((number, self._post(Tag.SWAP_BACK, self._swaps[number][1])))

    def _poll(self, *queues: _Queue) -> _Queue | None:
        """Return a queue whose first message ends soon. MPI moves data only inside its calls."""
        began, found = time.perf_counter(), None
        while not found and time.perf_counter() - began < _LATE_SECONDS:
            if not (found := next((one for one in queues if one and one[0][1].Test()), None)):
                os.sched_yield()
        self._transport.count_wait("swap", began)
        return found

    def _post(self, tag: Tag, swap: Swap) -> Message:
        ways = ([(self._ranks[i], way[i]) for i in self._others if way[i].size] for way in swap)
        return post(self._transport, tag, *ways)
