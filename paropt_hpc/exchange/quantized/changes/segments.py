"""The passes of a step with copies over one segment of the `pipeline`."""

from paropt_hpc.exchange.owners import cut
from paropt_hpc.exchange.quantized.changes.vectors import Vectors
from paropt_hpc.exchange.quantized.pipeline import Buffers, Layout
from paropt_hpc.exchange.quantized.values import SURGE
from paropt_hpc.kernels import _changes
from paropt_hpc.kernels._array_list import Vector
from paropt_hpc.kernels._changes import Late
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.few_bits import ROW
from paropt_hpc.kernels.reference.changes import Senders


class Segment(Layout):
    """A layout with the copies that its messages change.

    A pass that `is_late` first changes the copies that it reads by the messages of the step before,
    which `keep_messages` has moved aside.

    Attributes
    ----------
    senders : Senders
        The messages that arrive for the owned piece, and the copies that they change.
    mirrors : list of arrays
        Those copies, one for each peer.
    """

    def __init__(
        self, vectors: Vectors, ranges: list[slice], position: int, number: int, count: int
    ) -> None:
        peers = len(ranges)
        self._vectors = vectors
        self._has_owners = peers > 2
        record = _changes.nbytes(ROW, vectors.own.copy.dtype)
        buffers = Buffers(vectors.sent, vectors.arrived, vectors.result, record)
        super().__init__(buffers, ranges, position, number, count)
        own = vectors.own.copy[self.owned]
        at = self.in_range
        others = vectors.mirrors[(peers - 1) * at.start : (peers - 1) * at.stop]
        self.mirrors = cut(others, [own.size] * (peers - 1))
        self.mirrors.insert(position, own)
        self.senders = Senders(self.arrived, others, own, position)
        self._kept: list[Array] = []

    def entries_of(self, vector: Array) -> list[Array]:
        """Return the piece of each peer."""
        return [vector[piece] for piece in self.pieces]

    def keep_messages(self, stage: int, room: Array) -> None:
        """Copy what has arrived in this stage of the last step, before the next one arrives."""
        incoming = self.swaps[stage][1]
        self._kept = cut(room, [one.size for one in incoming])
        for peer, (kept, one) in enumerate(zip(self._kept, incoming, strict=True)):
            if peer != self.senders.position:
                kept[:] = one

    def encode(self, source: Vector, *, is_late: bool) -> None:
        """Write this rank's message."""
        vectors = self._vectors
        own = vectors.own
        for run, sent, _ in self.runs:
            copy = own.copy[run]
            late = Late([(sent, copy)], vectors.spare_square[run]) if is_late else None
            encoder = copy, own.error[run], vectors.square[run], sent, own.new_error[run]
            _changes.encode(source, *encoder, run.start, late)

    def combine(self, *, is_late: bool) -> None:
        """Write the message of the mean, as the owner of a piece."""
        vectors = self._vectors
        owner = vectors.owner
        at = self.in_range
        copy = owner.copy[at]
        out = self.combined
        late = self._of_mirrors(self._kept, (out, copy)) if is_late else None
        encoder = copy, owner.error[at], vectors.square[self.owned], out, owner.new_error[at]
        _changes.combine(self.senders, *encoder, late)

    def decode(self, target: Vector, rate: float, *, is_late: bool) -> float:
        """Write the mean and the next square; return what `_changes.decode` does."""
        vectors = self._vectors
        peak = 0.0
        for peer, (run, _, result) in enumerate(self.runs):
            new_square = vectors.spare_square[run]
            if self._has_owners:
                mean = vectors.mean[run]
                senders = Senders(result, mean[:0], mean, 0)
                is_behind = is_late and peer != self.senders.position
                late = Late([(self._kept[peer], mean)], new_square) if is_behind else None
            else:
                senders = self.senders
                late = self._of_mirrors(self._kept) if is_late else None
            squares = vectors.square[run], rate, SURGE, new_square
            peak = max(peak, _changes.decode(senders, *squares, target, run.start, late))
        return peak

    def apply_to_mirrors(self, square: Array) -> None:
        """Change them by the messages that have arrived, which were encoded with this square."""
        for message, mirror in self._of_mirrors(self.swaps[0][1]).changes:
            _changes.apply(message, square[self.owned], mirror)

    def _of_mirrors(self, messages: list[Array], *further: tuple[Array, Array]) -> Late:
        changes = list(zip(messages, self.mirrors, strict=True))
        del changes[self.senders.position]
        return Late([*changes, *further], self._vectors.spare_square[self.owned])
