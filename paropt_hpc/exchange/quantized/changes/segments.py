"""The passes of a step with references over one segment of the `pipeline`, kernel by kernel.

That is the way of a GPU and of the reference kernels. The native ones have whole `passes`.
"""

from paropt_hpc.exchange.owners import cut
from paropt_hpc.exchange.quantized.changes.vectors import Vectors
from paropt_hpc.exchange.quantized.pipeline import Buffers, Layout
from paropt_hpc.exchange.quantized.values import SURGE
from paropt_hpc.kernels import _changes
from paropt_hpc.kernels._array_list import Vector
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.few_bits import ROW
from paropt_hpc.kernels.reference.changes import Senders


class Segment(Layout):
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
        record = _changes.nbytes(ROW, vectors.own.copy.dtype)
        buffers = Buffers(vectors.sent, vectors.arrived, vectors.result, record)
        super().__init__(buffers, ranges, position, number, count)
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
            _changes.encode(source, *encoder, run.start, keeps_errors=keeps_errors)

    def combine(self, *, keeps_errors: bool) -> None:
        """Write the message of the mean, as the owner of a piece."""
        owner = self._vectors.owner
        at = self.in_range
        square = self._vectors.square[self.owned]
        encoder = owner.copy[at], owner.error[at], square, self.combined, owner.new_error[at]
        _changes.combine(self.senders, *encoder, keeps_errors=keeps_errors)

    def decode(self, target: Vector, rate: float) -> float:
        """Write the mean and the next square; return what `_changes.decode` does."""
        vectors = self._vectors
        peak = 0.0
        for run, _, result in self.runs:
            mean = vectors.mean[run]
            senders = Senders(result, mean[:0], mean, 0) if self._has_owners else self.senders
            squares = vectors.square[run], rate, SURGE, vectors.spare_square[run]
            peak = max(peak, _changes.decode(senders, *squares, target, run.start))
        return peak

    def apply_to_mirrors(self, square: Array) -> None:
        """Change them by the messages that have arrived, which were encoded with this square."""
        for peer, (message, mirror) in enumerate(zip(self.swaps[0][1], self.mirrors, strict=True)):
            if peer != self.position:
                _changes.apply(message, square[self.owned], mirror)
