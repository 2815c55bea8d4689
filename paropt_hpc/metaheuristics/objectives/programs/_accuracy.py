"""How exact the values are that are read from an output: their digits, and their interpolation."""

from decimal import Decimal

import numpy as np

from paropt_hpc.metaheuristics.space import Rows

_SAMPLE = 30  # numbers that show the format of all


def last_digit(printed: Rows, values: Rows) -> Rows:
    """Return what the last digit of each value is worth, in the format of some printed numbers.

    A format fixes either the significant digits or the decimals. The longest number shows both,
    and whichever is coarser for a value is the one that holds. Round numbers such as 2.5 look
    coarser than they are.

    Examples
    --------
    >>> last_digit(np.array([12.5, 0.125]), np.array([20.0, 0.5])).tolist()
    [0.1, 0.001]
    """
    printed = printed[printed != 0]
    if not len(printed):
        return np.zeros(len(values))
    sample = printed[:: 1 + len(printed) // _SAMPLE].tolist()
    numbers = [Decimal(repr(one)).normalize() for one in sample]
    digits = min(max(len(one.as_tuple().digits) for one in numbers), 16)  # of a double
    lowest = min(int(one.as_tuple().exponent) for one in numbers)
    with np.errstate(divide="ignore"):
        return 10.0 ** np.maximum(np.floor(np.log10(np.abs(values))) + 1 - digits, lowest)


def interpolation_error(x: Rows, y: Rows, at: Rows) -> Rows:
    """Estimate by how much the polyline through ascending points exceeds their curve at `at`.

    That is its distance to a parabola through a third point. Of the two neighbours it takes the
    one that bends less, so that a kink or a jump nearby does not count: A. Harten et al.,
    "Uniformly high order accurate essentially non-oscillatory schemes, III", J. Comput. Phys. 71,
    1987. The error is 0 where there is no finite neighbour.
    """
    if len(x) < 3:
        return np.zeros(len(at))
    with np.errstate(all="ignore"):
        bends = np.diff(np.diff(y) / np.diff(x)) / (x[2:] - x[:-2])
    bends = np.pad(np.where(np.isfinite(bends), bends, np.inf), 1, constant_values=np.inf)
    left = np.clip(np.searchsorted(x, at, "right") - 1, 0, len(x) - 2)
    bend = np.where(np.abs(bends[left]) < np.abs(bends[left + 1]), bends[left], bends[left + 1])
    return np.where(np.isfinite(bend), bend, 0) * (at - x[left]) * (x[left + 1] - at)
