"""The arrays that 4 bits or Top-k would ruin, and a step in which these get their exact mean.

These arrays are exact, by the ratio of ``correlation``:

- All, if there is no room for reference vectors: from call 1, until the ratio exceeds 0.1, or 0.25
  in call 8. Once the arrays have been steady, that must hold twice in a row. A jump does not count
  as noise.
- One that has only ever had one sign, such as a second moment: from call 8, if its ratio exceeds
  0.3 or there are no reference vectors. A negative one is also exact in calls 1 to 7, since
  reference vectors keep only positive signs.
- One whose largest entries lie outside 1e-28 to 1e22: from call 1 in float32 or bfloat16, if it
  begins so. Otherwise from the next decision, except in float64 with reference vectors and a ratio
  below 0.3.
- One with a ratio below 0.015 beside noisy ones, if there is no room: from call 8.

Where a sample shows only one sign or only zeros, a rank scans that array, at intervals that grow to
256 steps.
"""

import math
from collections.abc import Sequence
from functools import partial
from itertools import accumulate
from typing import NamedTuple

from paropt_hpc.comm import Communicator
from paropt_hpc.exchange.delta.correlation import CorrelationMonitor
from paropt_hpc.exchange.reducer import Entries, Sending, Shapes, Step
from paropt_hpc.kernels.array_list import Vector, on_vector
from paropt_hpc.kernels.arrays import Array, Scratch, namespace

_REFERENCES_SUFFICE_BELOW = 0.3  # the ratio of an unsigned or extreme array
_STEADY_BELOW = 0.015  # that of an array which noisy ones have outvoted
_MAX_SHARE = 1 / 3  # of the entries; beside more, compressing the rest would save too little


class ExactArrays(NamedTuple):
    """What a step does not compress; equal on all ranks."""

    arrays: tuple[int, ...] = ()
    is_whole: bool = False  # whether the step is an exact mean
    reason: str = ""

    def described(self, sending: Sending) -> Sending:
        """Return the encoding of a step that would otherwise be sent like that."""
        if self.is_whole:
            return Sending("dense", self.reason, needs_references=True)
        if not self.arrays:
            return sending
        count = f"{len(self.arrays)} arrays were" if len(self.arrays) > 1 else "one array was"
        reason = f"{sending.reason}; {count} sent uncompressed, because {self.reason}"
        return Sending(sending.encoding, reason, needs_references=True)


NOTHING = ExactArrays()


def exact_part(
    monitor: CorrelationMonitor,
    *,
    has_references: bool,
    in_float64: bool = False,
    why_no_room: str = "",
) -> ExactArrays:
    """Return what the last verdict of the monitor leaves uncompressed; local.

    Only reference vectors `in_float64` have the range for extreme magnitudes.
    """
    if why_no_room and not monitor.has_shown_noise:
        return ExactArrays((), True, f"the arrays have shown too little noise, and {why_no_room}")
    if not (monitor.has_delicate or why_no_room):
        return NOTHING
    reasons = {}
    traits = zip(monitor.ratios, monitor.traits.unsigned, monitor.traits.extreme, strict=True)
    for array, (ratio, is_unsigned, is_extreme) in enumerate(traits):
        if (
            has_references
            and 0 <= ratio < _REFERENCES_SUFFICE_BELOW
            and (in_float64 or not is_extreme)
        ):
            continue
        if is_extreme:
            reasons[array] = "an array has magnitudes too extreme for 4 bits"
        elif is_unsigned:
            reasons[array] = "an array has only one sign, which rounding would not preserve"
        elif why_no_room and 0 <= ratio < _STEADY_BELOW:
            reasons[array] = "an array hardly changes"
    if not reasons:
        return NOTHING
    is_whole = sum(monitor.sizes[array] for array in reasons) > _MAX_SHARE * sum(monitor.sizes)
    return ExactArrays(tuple(reasons), is_whole, ", and ".join(dict.fromkeys(reasons.values())))


class ExactArraysStep:
    """Averages some of the `arrays` exactly, while a compressor finds zeros in their places.

    The vector has these `shapes`, which may include gaps, and is in the memory of the array `near`.
    """

    def __init__(
        self, comm: Communicator, shapes: Shapes, arrays: Sequence[Entries], near: Array
    ) -> None:
        sizes = [math.prod(shape) for shape in shapes.values()]
        lengths = [one.size for one in arrays] or sizes
        starts = accumulate(sizes, initial=0)
        self._places = [slice(at, at + n) for n, at in zip(lengths, starts, strict=False)]
        self._comm = comm
        self._near = near
        self._room = Scratch()
        self._means: list[tuple[slice, Array]] = []

    def average_into(self, part: ExactArrays, step: Step, source: Vector, target: Vector) -> None:
        """Take the step, but write the exact mean of that part; collective."""
        on_vector(partial(self._average, part, step), source, target)

    def _average(self, part: ExactArrays, step: Step, vector: Array) -> None:
        places = [self._places[array] for array in part.arrays]
        *starts, size = accumulate((at.stop - at.start for at in places), initial=0)
        mean = self._room.take(size, vector.dtype, namespace(self._near))
        self._means = [
            (at, mean[first : first + at.stop - at.start])
            for at, first in zip(places, starts, strict=True)
        ]
        for at, own in self._means:
            own[:] = vector[at]
            vector[at] = 0
        self._comm.allreduce(mean, "mean")
        step(vector, vector)
        self.write_means(vector)

    def write_means(self, vector: Vector) -> None:
        """Write the exact means of the last step."""
        for at, mean in self._means:
            vector[at] = mean
