"""The reference vectors of one shard among its peers: their step, correction and weights.

A `Segment` takes the passes of a step kernel by kernel, on a GPU and for the reference kernels. The
native kernels take whole passes.

With `samples`, a source arrives multiplied by its rank's weight, so a new weight would look like a
change of the whole array. The ranks therefore share their `Weights`, and rescale the reference
vectors. That takes a short all-reduce, which they skip for as long as no weight has ever changed.

Why a step has its rules:

- The rounding error is added to the next step. In an ill-posed problem, it would otherwise gather
  in directions that the data do not correct. After a sudden large value, the error is dropped
  instead, so that it does not disturb the smaller steps that follow. It is always kept while a
  rank's arrays are near the previous results and these move slowly, as parameters do.
- Zeros stay zeros, because one of the 4-bit codes sets an entry to zero. A whole block of zeros
  keeps its reference values and its error, so a loop may update only some of its arrays in each
  call.
- A positive entry stays positive in a block without a negative one, since a multiplicative update
  could never recover from a zero. In such a block, the codes that would lead below zero stand for
  1/4, 1/16 and so on of the quantizer's step size, and a small entry takes the nearest. Rounding it
  up to a whole step size would inflate the array's sum, and rounding it almost to zero would ruin
  an update that divides by it.
- New reference vectors are initialized by three extra messages before their first step, whose
  result then has about four correct digits.
- The reference vectors and a node's sum are float64 if any long array is, so a loop in float64
  converges as far as with exact means.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.compress.arithmetic import add, scale
from paropt_hpc.exchange.delta import buffers
from paropt_hpc.exchange.delta.buffers import ReferenceMemory, Vectors
from paropt_hpc.exchange.hierarchical.layout import Nodes
from paropt_hpc.exchange.quantized import pipeline
from paropt_hpc.exchange.quantized.quantizer import SURGE, rate_of
from paropt_hpc.exchange.quantized.shard import QuantizedShard
from paropt_hpc.exchange.reduce_scatter import Peers, cut, ranges_of
from paropt_hpc.exchange.reducer import State
from paropt_hpc.kernels import backend, delta
from paropt_hpc.kernels.array_list import Vector, copy_vector
from paropt_hpc.kernels.arrays import Array, keep_finite, namespace, on_the_host, to_host
from paropt_hpc.kernels.few_bits import ROW
from paropt_hpc.kernels.reference.delta import BLOCK, Senders, largest_peak, widen

_PRIMING_MESSAGES = 3  # each gains about 3.5 bits

_PARTS = 8  # of a shard, so that the scratch memory is small beside it
_MOST_OF_ENTRY = 1 - 2**-9  # that an error takes away from a positive one
_MIN_PART = 1 << 16  # entries
# A block goes on from the last mean if it has about the same direction, and has not shrunk.
_MIN_COSINE = 0.9
_MIN_NORM = 1 / 3


class Segment(pipeline.Layout):
    """A layout with the reference vectors that its messages change.

    Attributes
    ----------
    senders : Senders
        The messages that arrive for the owned piece, and the reference vectors that they change.
    mirrors : list of arrays
        Those reference vectors, one for each peer.
    """

    def __init__(
        self, vectors: Vectors, ranges: list[slice], position: int, number: int, count: int
    ) -> None:
        peers = len(ranges)
        self._vectors = vectors
        self._has_owners = peers > 2
        record = delta.nbytes(ROW, vectors.own.copy.dtype)
        messages = pipeline.Buffers(vectors.sent, vectors.arrived, vectors.result, record)
        super().__init__(messages, ranges, position, number, count)
        own = vectors.own.copy[self.owned]
        at = self.in_range
        others = vectors.mirrors[(peers - 1) * at.start : (peers - 1) * at.stop]
        self.mirrors = cut(others, [own.size] * (peers - 1))
        self.mirrors.insert(position, own)
        self.senders = Senders(self.arrived, others, own, position)

    def entries_of(self, vector: Array) -> list[Array]:
        """Return the piece of each peer."""
        return [vector[piece] for piece in self.pieces]

    def encode(self, source: Vector, *, keeps_errors: bool) -> None:
        """Write this rank's message."""
        vectors = self._vectors
        own = vectors.own
        for run, sent, _ in self.runs:
            encoder = own.copy[run], own.error[run], vectors.square[run], sent, own.new_error[run]
            delta.encode(source, *encoder, run.start, keeps_errors=keeps_errors)

    def combine(self, *, keeps_errors: bool) -> None:
        """Write the message of the mean, as the owner of a piece."""
        owner = self._vectors.owner
        at = self.in_range
        square = self._vectors.square[self.owned]
        encoder = owner.copy[at], owner.error[at], square, self.combined, owner.new_error[at]
        delta.combine(self.senders, *encoder, keeps_errors=keeps_errors)

    def decode(self, target: Vector, rate: float) -> float:
        """Write the mean and the next square; return what `delta.decode` does."""
        vectors = self._vectors
        peak = 0.0
        for run, _, result in self.runs:
            mean = vectors.mean[run]
            senders = Senders(result, mean[:0], mean, 0) if self._has_owners else self.senders
            squares = vectors.square[run], rate, SURGE, vectors.spare_square[run]
            peak = max(peak, delta.decode(senders, *squares, target, run.start))
        return peak

    def apply_to_mirrors(self, square: Array) -> None:
        """Change them by the messages that have arrived, which were encoded with this square."""
        for peer, (message, mirror) in enumerate(zip(self.swaps[0][1], self.mirrors, strict=True)):
            if peer != self.position:
                delta.apply(message, square[self.owned], mirror)


class ReferenceVectors:
    """Averages a shard by deltas, with the peers and the running square of its `quantizer`.

    A step counts only after `commit`. With more than two peers, each owns a range, of which it
    *mirrors* the others' reference vectors, and all hold a reference vector of the mean. Two peers
    mirror the whole shard instead. That takes at most five times the shard's memory.

    On the host the messages of a step are *late*: they change the reference vectors only in the
    passes of the next step, which read those anyway. So a step passes over the memory twice.

    They begin as zeros, but for the vectors in `saved`, which is emptied. That may have those of
    `state_dict` and `uncommitted`, on all peers; the first step then restores the mirrors.
    """

    def __init__(
        self, quantizer: QuantizedShard, dtype: np.dtype[Any], room: ReferenceMemory, saved: State
    ) -> None:
        self._quantizer = quantizer
        peers = self._peers = quantizer.peers
        n = quantizer.square.size
        self._has_owners = peers.size > 2
        self._is_on_host = isinstance(quantizer.square, np.ndarray)
        self.is_late = False
        self.keeps_errors = False  # in the next step; see `paropt_hpc.kernels.delta`
        self._lacks_mirrors = "copy" in saved
        ranges = quantizer.peer_ranges
        self._vectors = buffers.new_vectors(quantizer, dtype, room, saved)
        may_cut = self._is_on_host and quantizer.comm.transport.has_mpi
        count = pipeline.segment_count(n, peers.size) if may_cut else 1
        self._segments = [
            Segment(self._vectors, ranges, peers.rank, number, count) for number in range(count)
        ]
        self.pipeline = pipeline.Pipeline(quantizer.comm, peers, quantizer.ranks, self._segments)
        self._cuts = pipeline.cuts_of(ranges, peers.rank, count)
        self._rooms = pipeline.LateBuffers()

    def native_state(self) -> tuple[Array, ...] | None:
        """See `quantized.native_step.NativeReferences`."""
        if len(self._segments) > 1 or self._lacks_mirrors:
            return None
        return self._native_items()

    def _native_items(self) -> tuple[Array, ...]:
        vectors = self._vectors
        own = vectors.own
        owner = vectors.owner
        return (
            *(vectors.sent, vectors.arrived, vectors.result),
            *(vectors.square, vectors.spare_square),
            *(own.copy, own.error, own.new_error),
            *(vectors.mean, owner.error, owner.new_error),
            vectors.mirrors,
            self.keeps_errors,
        )

    def average_into(self, source: Vector, target: Vector | None) -> float:
        """Write the mean of the peers' shards, unless there is no target; collective over them.

        It returns a bound on the first entries of its blocks.
        """
        if not self._vectors.sent.size:  # the node has more ranks than there are shards
            return math.inf
        if self._lacks_mirrors:
            self._restore_mirrors()
        rate = rate_of(self._quantizer.steps + 1)
        if not self._is_on_host or backend.name() != "native":
            return self._by_kernels(source, target, rate)
        is_late, self.is_late = self.is_late, False
        state = self._cuts, self._native_items(), self._vectors.mean.itemsize
        passes = backend.implementation().delta_passes(source, target, *state, is_late, rate, SURGE)
        rooms = self._rooms if is_late and len(self._segments) > 1 else None
        return pipeline.run_passes(self.pipeline, passes, rooms, decodes=target is not None)

    def _by_kernels(self, source: Vector, target: Vector | None, rate: float) -> float:
        self._catch_up()
        segments = self._segments
        peaks = [0.0]

        def encode(group: range) -> None:
            segments[group.start].encode(source, keeps_errors=self.keeps_errors)
            if len(segments) > 1:
                segments[group.start].deliver_own_message()

        def combine(group: range) -> None:
            segments[group.start].combine(keeps_errors=self.keeps_errors)

        def decode(group: range) -> None:
            if target is not None:
                peaks.append(segments[group.start].decode(target, rate))

        self.pipeline.run(encode, combine, decode)
        return max(peaks)

    def prime(self, source: Vector) -> None:
        """Bring new references near the source, by 4-bit messages; collective over the peers."""
        for _ in range(_PRIMING_MESSAGES):
            self.average_into(source, None)
            self._apply_messages(self._vectors.square)

    @np.errstate(all="ignore")
    def average_exactly(self, source: Vector, target: Vector) -> float:
        """As `average_into`, but set new references to their source, and send them whole."""
        vectors = self._vectors
        if not vectors.sent.size:
            return math.inf
        copy_vector(source, vectors.own.copy[: source.size])
        buffers.add_error(vectors.own.copy, vectors.own.error)
        self._send_references()
        for segment in self._segments if vectors.owner.copy.size else ():
            mean = vectors.mean[segment.owned]
            for mirror in segment.mirrors:
                add(mean, mirror)
            scale(mean, 1 / self._peers.size)
        self._send_means()
        for message in vectors.sent, vectors.arrived, vectors.result:
            delta.write_zero_delta(message, vectors.mean.dtype)
        rate = rate_of(self._quantizer.steps + 1)
        peak = max(segment.decode(target, rate) for segment in self._segments)
        for copy in vectors.own.copy, vectors.mirrors, vectors.mean:
            keep_finite(copy)
        return peak

    @np.errstate(all="ignore")
    def rescale(self, factors: Sequence[float]) -> None:
        """Multiply the reference of each peer by its factor. All peers must pass the same ones."""
        self._catch_up()
        own = self._peers.rank
        pairs = [(self._vectors.own.copy, factors[own])]
        for segment in self._segments:
            pairs += [(one, factors[i]) for i, one in enumerate(segment.mirrors) if i != own]
        for copy, factor in pairs:
            if factor != 1 and copy.size:
                scale(copy, factor)

    def spare_shard(self) -> Array:
        """Return room for a shard in whole rows, which the next call may overwrite."""
        return np.empty_like(self._vectors.own.copy) if self._is_on_host else self._vectors.kept

    def last_mean(self, at: slice) -> Array:
        """Return a range of the mean before an open step, up to a factor if a peer has rested."""
        vectors = self._vectors
        if self._has_owners:
            return to_host(vectors.mean[at])
        return (to_host(vectors.own.copy[at]) + to_host(vectors.mirrors[at])) / 2

    def keep_old_errors(self, of_sender: Array, of_owner: Array) -> None:
        """Let an open step leave only the old errors of the shard's flagged blocks."""
        own, owner = self._vectors.own, self._vectors.owner
        first = self._quantizer.peer_ranges[self._peers.rank].start // BLOCK
        for one, flags in (own, of_sender), (owner, of_owner[first:][: owner.error.size // BLOCK]):
            if flags.size:
                with on_the_host(one.new_error) as errors:
                    old, new = (x.reshape(-1, BLOCK) for x in (to_host(one.error), errors))
                    np.multiply(old, flags[:, None], out=new)

    def commit(self) -> None:
        """Let the last step change the reference vectors, the errors and the running square."""
        vectors = self._vectors
        vectors.own.keep_new_error()
        vectors.owner.keep_new_error()
        self._quantizer.steps += 1
        if self._is_on_host:
            vectors.square, vectors.spare_square = vectors.spare_square, vectors.square
            self._quantizer.square = vectors.square
            self.is_late = True
        else:  # the spare square lies in the block of the reference vectors, which may be freed
            self._apply_messages(vectors.square)
            vectors.square[:] = vectors.spare_square

    def _catch_up(self) -> None:
        if self.is_late:
            self._apply_messages(self._vectors.spare_square)
            self.is_late = False

    def _apply_messages(self, square: Array) -> None:
        vectors = self._vectors
        delta.apply(vectors.sent, square, vectors.own.copy)
        for segment in self._segments:
            segment.apply_to_mirrors(square)
        if self._has_owners:
            delta.apply(vectors.result, square, vectors.mean)

    def _restore_mirrors(self) -> None:
        """Get from the peers, uncompressed, what only they have saved."""
        self._catch_up()
        self._send_references()
        self._send_means()
        self._lacks_mirrors = False

    def _send_references(self) -> None:
        for segment in self._segments:
            _swap(self._peers, segment.entries_of(self._vectors.own.copy), segment.mirrors)

    def _send_means(self) -> None:
        mean = self._vectors.mean
        for segment in self._segments if self._has_owners else ():
            _swap(self._peers, [mean[segment.owned]] * self._peers.size, segment.entries_of(mean))

    def state_dict(self) -> State:
        """Return what this rank has as a sender and as an owner, without copying it."""
        self._catch_up()
        own, owner = self._vectors.own, self._vectors.owner
        return {"copy": own.copy, "error": own.error, "mean": owner.copy, "mean error": owner.error}

    def uncommitted(self) -> State:
        """Return what `commit` needs to change that state."""
        vectors = self._vectors
        return {
            "sent": vectors.sent,
            "result": vectors.result,
            "new error": vectors.own.new_error,
            "new mean error": vectors.owner.new_error,
            "new square": vectors.spare_square,
        }


def recovered_source(references: ReferenceVectors, square: Array) -> Array:
    """Return the shard that an open step has encoded, as its message plus its error.

    That misses a five-hundredth of the error in float32, and all of it in a block with a spike.
    """
    copy = references.state_dict()["copy"]
    step = references.uncommitted()
    source = references.spare_shard()
    senders = Senders(step["sent"], copy[:0], copy, 0)
    delta.decode(senders, square, 0.0, SURGE, namespace(square).empty_like(square), source)
    for part in _parts_of(source):
        with on_the_host(source[part]) as entries:
            _add_errors(entries.reshape(-1, BLOCK), widen(to_host(step["new error"][part])))
    return source


def _add_errors(lines: Array, errors: Array) -> None:
    # A block that rests has kept an older error.
    errors = np.where((lines != 0).any(axis=1, keepdims=True), errors.reshape(-1, BLOCK), 0)
    # The message keeps a block without negative entries so, but the error may reach below zero.
    is_unsigned = (lines >= 0).all(axis=1, keepdims=True)
    lines += np.where(is_unsigned & (errors <= -lines), -_MOST_OF_ENTRY * lines, errors)


def repeat(references: ReferenceVectors, peers: Peers, shard: Array, *, has_errors: bool) -> None:
    """Replace the shard of an open step by its exact mean; collective over the peers.

    Parameters that go on from the last mean still lack that mean's error, which is large if the
    jump was noticed late. So the step leaves that error, unless the shard `has_errors` added.
    """
    parts, is_delivered = _parts_of(shard), np.zeros(shard.size // BLOCK, bool)
    if has_errors:
        is_delivered = np.concatenate(
            [to_host(shard[at]).reshape(-1, BLOCK).any(1) for at in parts]
        )
    _average_in_place(peers, shard)
    goes_on = np.concatenate(
        [_goes_on(references.last_mean(at), to_host(shard[at])) for at in parts]
    )
    goes_on &= references.keeps_errors
    references.keep_old_errors(goes_on & ~is_delivered, goes_on)


@np.errstate(all="ignore")
def _goes_on(old: Array, new: Array) -> Array:
    """Return a flag for each block."""

    def dots(first: Array, second: Array) -> Array:
        return (first * second).reshape(-1, BLOCK).sum(axis=1)

    before, now = (np.sqrt(dots(one, one)) for one in (old, new))
    return (dots(old, new) > _MIN_COSINE * before * now) & (now > _MIN_NORM * before)


@np.errstate(all="ignore")
def _average_in_place(peers: Peers, shard: Array) -> None:
    """Replace whole rows by their mean, with the blocks of NaN that a step has; collective."""
    xp = namespace(shard)
    for part in _parts_of(shard):
        with on_the_host(shard[part]) as entries:
            lines = entries.reshape(-1, BLOCK)
            lines[~(abs(lines) < largest_peak(shard.dtype)).all(axis=1)] = np.nan
        pieces = [shard[part][one] for one in ranges_of(lines.size, peers.size, ROW)]
        length = pieces[peers.rank].size
        arrived = cut(xp.empty(peers.size * length, shard.dtype), [length] * peers.size)
        _swap(peers, pieces, arrived)
        mean, *others = arrived
        if length:
            for other in others:
                add(mean, other)
            scale(mean, 1 / peers.size)
        _swap(peers, [mean] * peers.size, pieces)


def _parts_of(shard: Array) -> list[slice]:
    return ranges_of(shard.size, min(_PARTS, -(-shard.size // _MIN_PART)), ROW)


def _swap(peers: Peers, outgoing: list[Array], incoming: list[Array]) -> None:
    peers.swap(*([one.view(np.uint8) for one in way] for way in (outgoing, incoming)))


@dataclass
class Weights:
    """What a rank knows of the weights. JSON can store it."""

    last: float | None = None  # of this rank
    has_changed: bool = False  # likewise
    are_shared: bool = False  # whether the steps tell them; equal on all ranks
    of_copies: list[float] = field(default_factory=list)  # for each peer; 0 if it is unknown

    def note(self, weight: float) -> None:
        """Learn this rank's weight in a step."""
        self.has_changed |= self.last not in (None, weight)
        self.last = weight

    def factors(self, comm: Communicator, nodes: Nodes, peers: list[int]) -> list[float]:
        """Return what gives these ranks' references the weights of their nodes; collective."""
        leaders = sorted(set(nodes.leaders))
        own = np.zeros(nodes.count)
        own[leaders.index(nodes.leaders[nodes.rank])] = self.last
        by_leader = dict(zip(leaders, comm.allreduce(own).tolist(), strict=True))
        now = [by_leader[nodes.leaders[rank]] for rank in peers]
        pairs = list(zip(now, self.of_copies or now, strict=True))
        # A node without samples sends zeros, which leave its reference vector as it is.
        self.of_copies = [new or old for new, old in pairs]
        return [new / old if new and old else 1.0 for new, old in pairs]
