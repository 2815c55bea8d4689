"""The uncompressed mean of a vector, or of a list of its pieces."""

from collections.abc import Callable
from typing import Any

from paropt_hpc.averaging.packing import Packing, Vector
from paropt_hpc.comm import Communicator

# Per rank, in an average array. Below that, another synchronization costs more than the copies.
_MIN_ENTRIES = 8192


class ExactMean:
    """One all-reduce for each array if that pays, and otherwise one for all; collective.

    Only shared memory qualifies. Between nodes, each call would add latency, and the order of the
    additions would depend on the lengths of the arrays. There the ring takes the whole list.

    Attributes
    ----------
    per_array : bool
        The same on all ranks, and in all calls.
    takes_lists : bool
        Whether lists spare a copy.
    """

    _planned: Callable[[Vector, Vector], None] | None = None

    def __init__(self, comm: Communicator, packing: Packing, arrays: Any) -> None:
        self._comm, self._packing, count = comm, packing, len(packing.forms)
        self._algorithm = comm.choice.choose("auto", packing.size * packing.dtype.itemsize)
        self.per_array = (
            (self._algorithm == "shared" or comm.size == 1)
            and count > 1
            and packing.size >= _MIN_ENTRIES * comm.size * count
            and bool(comm.gather_scalars(packing.needs_no_copy(arrays)).all())
        )
        self.takes_lists = self.per_array or self._algorithm == "ring"
        self._planned = packing.planned_mean()

    def average(self, source: Vector, target: Vector) -> None:
        """Write the mean over all ranks; some may pass lists while others do not."""
        if self._planned is not None:
            self._planned(source, target)
        elif self.per_array:
            if not isinstance(source, list):
                source, target = self._packing.pieces_of(source), self._packing.pieces_of(target)
            native, algorithm = self._comm._transport.shortcuts.allreduce, self._algorithm
            for piece, out in zip(source, target, strict=True):
                if not native(piece, "mean", algorithm, None if out is piece else out):
                    self._comm.allreduce(piece, "mean", algorithm, out)
        elif isinstance(source, list):
            if not self._comm._transport.shortcuts.average_pieces(source, target):
                self._packing.through_vector(self.average, source, target)
        else:
            self._comm.allreduce(source, "mean", out=target)
