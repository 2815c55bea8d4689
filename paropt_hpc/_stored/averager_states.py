"""The states of an `Averager` that the releases up to 0.16.0 have saved.

Its "settings" named the rule of its release, and are ignored: every state follows today's.
"""

import math
from itertools import accumulate

from paropt_hpc.averaging.allreduce_step import AllreduceStep
from paropt_hpc.averaging.arrays.specs import ArraySpecs, real_shapes
from paropt_hpc.exchange.reducer import Shapes
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.few_bits import ROW


def saved_shapes(specs: ArraySpecs, method: AllreduceStep) -> Shapes:
    """Return the arrays as they lay in its vectors. Options without a method left no gaps."""
    return real_shapes(specs) if method.is_bare else method.shapes_of(specs)


def clear(square: Array, old: Shapes, new: Shapes) -> None:
    """Reset the rows of the `new` arrays that have entries of a shared `old` row.

    There, the second moment of a small array is that of its large neighbor, and would keep the
    array from learning for thousands of steps.
    """
    places = dict(zip(new, accumulate(map(math.prod, new.values()), initial=0), strict=False))
    borders = list(accumulate(map(math.prod, old.values()), initial=0))
    for name, start, stop in zip(old, borders, borders[1:], strict=False):
        size = stop - start
        head = min(-start % ROW, size)
        tail = min(stop % ROW, size) if stop < borders[-1] else 0
        for first, count in (places[name], head), (places[name] + size - tail, tail):
            if count:
                square[first // ROW * ROW : -(-(first + count) // ROW) * ROW] = 0
