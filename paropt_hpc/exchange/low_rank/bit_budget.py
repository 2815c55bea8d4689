"""Divides the bits of a message between directions, Top-k and small parameters; pure."""

import bisect
import math
import zlib
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple

from paropt_hpc.kernels import few_bits
from paropt_hpc.kernels.block_sync import BLOCK, Code
from paropt_hpc.kernels.quantize import ValueType

BITS = (1, 0.5, 0.25)
"""The sizes of a whole message that can be asked for, in bits for each parameter."""

DENSE = Code(BLOCK, ValueType.TWO_BIT)
COEFFICIENT_BITS, SMALL_BITS, CHECKSUM_BITS = 4, 8, 32
FLAG_WORD = 32
RANGE_FLAGS = 7  # whether the last mean, its half, and so on are of a size that is usual for a rank

_DIRECTIONS_SHARE = 0.5  # of the bits of a matrix
_MAX_DIRECTIONS = 32  # of both sides; the thin products cost in proportion to them
_MIN_KEPT = 16  # of a block; with fewer, entries would wait for hundreds of steps
_MIN_ENTRIES, _MIN_SIDE = 512, 4  # of a matrix; else its flags and one direction use up its bits
_MAX_UNCUT = 25 << 18  # entries of a matrix that one rank compresses, as in `compress_gradients`
_MIN_STACKED = 64  # sides from which the last two dimensions are matrices, and not a kernel
_MIN_FOLDED, _FOLD = 1 << 14, 256  # a long vector counts as a matrix with this many columns


class Region(NamedTuple):
    """The entries `start` to `stop` of a parameter of some shape, which lie `at` in a vector."""

    at: int
    shape: tuple[int, ...]
    start: int
    stop: int


class Stack(NamedTuple):
    """Matrices of one shape, where they begin in a vector, and their numbers of directions."""

    starts: tuple[int, ...]
    rows: int
    columns: int
    left: int
    right: int

    @property
    def entries(self) -> int:
        """Those of one matrix."""
        return self.rows * self.columns

    @property
    def coefficients(self) -> int:
        """Those of one matrix along its directions."""
        return self.right * self.rows + self.left * self.columns

    @property
    def flags(self) -> int:
        """Of one matrix: whether each row and column has a gradient, and whether all is finite."""
        return self.rows + self.columns + 1 + RANGE_FLAGS


class Layout(NamedTuple):
    """What travels how, of one vector."""

    stacks: list[Stack]
    small: list[slice]  # all that is not in a matrix

    def lengths(self) -> tuple[int, int, int, int]:
        """Return the numbers of small entries, coefficients, flags, and entries of matrices."""
        flags = sum(len(one.starts) * one.flags for one in self.stacks) + 2 * CHECKSUM_BITS
        return (
            sum(few_bits.padded(one.stop - one.start) for one in self.small),
            sum(len(one.starts) * one.coefficients for one in self.stacks),
            flags + -flags % FLAG_WORD,
            sum(len(one.starts) * one.entries for one in self.stacks),
        )

    def entries(self) -> int:
        """Return the number of all entries."""
        return self.lengths()[-1] + sum(one.stop - one.start for one in self.small)

    def nbytes(self, code: Code) -> int:
        """Return the size of a whole message."""
        small, coefficients, flags, _ = self.lengths()
        dense = few_bits.nbytes(small, SMALL_BITS) + few_bits.nbytes(coefficients, COEFFICIENT_BITS)
        sparse = sum(len(one.starts) * code.nbytes(one.entries) for one in self.stacks)
        return dense + flags // 8 + sparse


def consecutive(shapes: Sequence[tuple[int, ...]]) -> list[Region]:
    """Return the regions of whole parameters that follow each other."""
    sizes = list(map(math.prod, shapes))
    places = zip(accumulate(sizes, initial=0), shapes, sizes, strict=False)
    return [Region(at, shape, 0, size) for at, shape, size in places]


def shares_of(regions: Sequence[Region], count: int) -> list[slice]:
    """Divide consecutive regions into at most `count` ranges of similar length, none empty.

    Only huge matrices are cut, since each part needs directions of its own.
    """
    cuts: list[int] = []
    for at, shape, _, size in regions:
        rows, n = matrix_shape(shape)
        step = n * math.ceil(rows / math.ceil(rows * n / _MAX_UNCUT))
        for first in range(0, size, rows * n):
            cuts += range(at + first, at + min(first + rows * n, size), step)
    cuts.append(total := sum(one.stop for one in regions))
    bounds = {0, total}
    for number in range(1, count):
        after = bisect.bisect(cuts, ideal := total * number // count)
        low, high = cuts[after - 1 : after + 1]
        bounds.add(low if ideal - low < high - ideal else high)
    return [slice(*ends) for ends in pairwise(sorted(bounds))]


def within(regions: Iterable[Region], share: slice) -> list[Region]:
    """Return the parts of whole parameters in a range, as they lie in that range."""
    found = []
    for at, shape, _, size in regions:
        if (start := max(share.start - at, 0)) < (stop := min(share.stop - at, size)):
            found.append(Region(at + start - share.start, shape, start, stop))
    return found


def layout_of(regions: Iterable[Region], bits: float) -> Layout:
    """Find the matrices in some regions; where one is cut, its whole rows are a matrix."""
    starts: dict[tuple[int, int], list[int]] = defaultdict(list)
    small = []
    for at, shape, start, stop in regions:
        (rows, n), shift, done = matrix_shape(shape), at - start, start
        for first in range(start - start % (rows * n), stop, rows * n):
            begin = max(first, start + -start % n)
            m = (min(first + rows * n, stop) - begin) // n
            if min(m, n) >= _MIN_SIDE and m * n >= _MIN_ENTRIES:
                starts[m, n].append(shift + begin)
                small.append(slice(shift + done, shift + begin))
                done = begin + m * n
        small.append(slice(shift + done, shift + stop))
    stacks = [Stack(tuple(found), m, n, *_ranks(m, n, bits)) for (m, n), found in starts.items()]
    return Layout(stacks, [one for one in small if one.start < one.stop])


def matrix_shape(shape: Sequence[int]) -> tuple[int, int]:
    """Return the shape of the matrices that a parameter consists of, as it lies in memory."""
    n = math.prod(shape)
    if len(shape) < 2 or not n:
        return (-(-n // _FOLD), _FOLD) if n >= _MIN_FOLDED else (1, n or 1)
    if min(shape[-2:]) >= _MIN_STACKED:
        return shape[-2], shape[-1]
    rows = min((math.prod(shape[:i]) for i in range(1, len(shape))), key=lambda m: m + n // m)
    return rows, n // rows


def code_for(layouts: Sequence[Layout], nbytes: float) -> Code:
    """Return the densest code with which these messages have at most so many bytes, if one does."""
    codes = range(_MIN_KEPT, BLOCK // 4)

    def total(kept: int) -> int:
        return sum(one.nbytes(DENSE._replace(kept=kept)) for one in layouts)

    return DENSE._replace(kept=codes[max(0, bisect.bisect(codes, nbytes, key=total) - 1)])


def key_of(planned: object) -> int:
    """Return a number that tells whether a stored state was made for the same layouts and bits."""
    return zlib.crc32(repr(planned).encode())


def _ranks(m: int, n: int, bits: float) -> tuple[int, int]:
    """Give both sides equal bits: the sharp one may be either, and the other gains too."""
    each = _DIRECTIONS_SHARE * bits * m * n / 2 / (COEFFICIENT_BITS + 1 / 8)
    left, right = (min(round(each / length), min(m, n) // 4) for length in (n, m))
    most = max(_MAX_DIRECTIONS // 2, _MAX_DIRECTIONS - min(left, right))
    return min(left, most), min(right, most)
