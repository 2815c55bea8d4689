"""The reference vectors of one shard among its peers, and the step that changes them."""

import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from paropt_hpc.compress._arithmetic import add, scale
from paropt_hpc.exchange._mean import State
from paropt_hpc.exchange.quantized.changes.room import ReferenceMemory
from paropt_hpc.exchange.quantized.changes.segments import Segment
from paropt_hpc.exchange.quantized.changes.vectors import add_error, keep_finite, new_vectors
from paropt_hpc.exchange.quantized.passes import LateBuffers, run_passes
from paropt_hpc.exchange.quantized.pipeline import Pipeline, cuts_of, segment_count
from paropt_hpc.exchange.quantized.share import QuantizedShard
from paropt_hpc.exchange.quantized.values import SURGE, rate_of
from paropt_hpc.kernels import _changes, backend
from paropt_hpc.kernels._array_list import Vector, copy_vector
from paropt_hpc.kernels.arrays import Array, namespace
from paropt_hpc.kernels.reference.changes import BLOCK

_PRIMING_MESSAGES = 3  # each gains about 3.5 bits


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
        self.keeps_errors = False  # in the next step; see `paropt_hpc.kernels._changes`
        self._lacks_mirrors = "copy" in saved
        ranges = quantizer.peer_ranges
        self._vectors = new_vectors(quantizer, dtype, room, saved)
        may_cut = self._is_on_host and quantizer.comm.transport.has_mpi
        count = segment_count(n, peers.size) if may_cut else 1
        self._segments = [
            Segment(self._vectors, ranges, peers.rank, number, count) for number in range(count)
        ]
        self.pipeline = Pipeline(quantizer.comm, peers, quantizer.ranks, self._segments)
        self._cuts = cuts_of(ranges, peers.rank, count)
        self._rooms = LateBuffers()

    def native_state(self) -> tuple[Array, ...] | None:
        """See `native.NativeReferences`."""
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
        return run_passes(self.pipeline, passes, rooms, decodes=target is not None)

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
        """Bring new references near the source, by messages in 4 bits; collective over the peers."""
        for _ in range(_PRIMING_MESSAGES):
            self.average_into(source, None)
            self._apply_messages(self._vectors.square)

    @np.errstate(all="ignore")
    def average_exactly(self, source: Vector, target: Vector) -> float:
        """Do what `average_into` does, but set new references to their source, and send them whole."""
        vectors = self._vectors
        if not vectors.sent.size:
            return math.inf
        copy_vector(source, vectors.own.copy[: source.size])
        add_error(vectors.own.copy, vectors.own.error)
        self._send_references()
        for segment in self._segments if vectors.owner.copy.size else ():
            mean = vectors.mean[segment.owned]
            for mirror in segment.mirrors:
                add(mean, mirror)
            scale(mean, 1 / self._peers.size)
        self._send_means()
        for message in vectors.sent, vectors.arrived, vectors.result:
            _changes.write_zero_delta(message, vectors.mean.dtype)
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
            return vectors.mean[at]
        return (vectors.own.copy[at] + vectors.mirrors[at]) / 2

    def keep_old_errors(self, of_sender: Array, of_owner: Array) -> None:
        """Let an open step leave only the old errors of the shard's flagged blocks."""
        own, owner = self._vectors.own, self._vectors.owner
        first = self._quantizer.peer_ranges[self._peers.rank].start // BLOCK
        for one, flags in (own, of_sender), (owner, of_owner[first:][: owner.error.size // BLOCK]):
            if flags.size:
                old, new = (errors.reshape(-1, BLOCK) for errors in (one.error, one.new_error))
                namespace(old).multiply(old, flags[:, None], out=new)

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
        else:  # a plan on a GPU has the address of the square
            self._apply_messages(vectors.square)
            vectors.square[:] = vectors.spare_square

    def _catch_up(self) -> None:
        if self.is_late:
            self._apply_messages(self._vectors.spare_square)
            self.is_late = False

    def _apply_messages(self, square: Array) -> None:
        vectors = self._vectors
        _changes.apply(vectors.sent, square, vectors.own.copy)
        for segment in self._segments:
            segment.apply_to_mirrors(square)
        if self._has_owners:
            _changes.apply(vectors.result, square, vectors.mean)

    def _restore_mirrors(self) -> None:
        """Get from the peers, uncompressed, what only they have saved."""
        self._catch_up()
        self._send_references()
        self._send_means()
        self._lacks_mirrors = False

    def _send_references(self) -> None:
        for segment in self._segments:
            self._swap(segment.entries_of(self._vectors.own.copy), segment.mirrors)

    def _send_means(self) -> None:
        mean = self._vectors.mean
        for segment in self._segments if self._has_owners else ():
            self._swap([mean[segment.owned]] * self._peers.size, segment.entries_of(mean))

    def _swap(self, outgoing: list[Array], incoming: list[Array]) -> None:
        self._peers.swap(*([one.view(np.uint8) for one in way] for way in (outgoing, incoming)))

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
