"""Which entries an all-reduce with a tolerance may round; local, and the same on all ranks.

``csrc/collectives/tolerance`` has the collective. Everything here goes by sizes alone.
"""

import math
import warnings
from collections.abc import Sequence
from functools import lru_cache
from numbers import Real
from typing import Any, NamedTuple

import numpy as np

from paropt_hpc.comm.core import native
from paropt_hpc.comm.core.collective_base import Transport
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels.backend import native_module

BLOCK = 128
MIN_PER_NODE = 4096  # real numbers; fewer are summed exactly
_EXACT_END = 16  # the last numbers, where programs put a loss or a count
_MAX_WIDTH = 32
SHORT_TAIL = 384  # bytes of an incomplete block that would save little once it is padded
_REAL_BYTES = {np.dtype(code): np.finfo(code).bits // 8 for code in "fdFD"}

# Ranges of a vector of real numbers, by begin and end. Each begins a block.
Runs = tuple[tuple[int, int], ...]


class Rounding(NamedTuple):
    """What the native entries take."""

    rtol: float
    runs: Runs  # which may be rounded
    kernels: object


def checked_rtol(rtol: object, algorithm: str = "auto") -> float:
    """Return a tolerance as a float, which is 0 for an exact sum; raise ConfigError if invalid."""
    if rtol is None:
        return 0.0
    number: Any = rtol[()] if isinstance(rtol, np.ndarray) else rtol
    if (
        isinstance(number, bool)
        or not isinstance(number, float | Real)
        or not 0 <= float(number) < 1
    ):
        raise ConfigError(
            f"rtol must be a number of at least 0 and below 1, got {rtol!r}; pass a relative "
            "error such as 1e-4, or None for the exact result"
        )
    if number and algorithm != "auto":
        raise ConfigError(
            f"rtol={rtol} has an algorithm of its own, so algorithm must be 'auto', got "
            f"{algorithm!r}; leave one of them out"
        )
    return float(number)


def why_exact(count: int, dtype: np.dtype[Any], nodes: int, rtol: float) -> str:
    """Return why a sum of so many entries is exact whatever their values; empty if it need not."""
    if nodes == 1:
        return "a single node gets the exact result"
    if (real_bytes := _REAL_BYTES.get(dtype)) is None:
        return f"{dtype} is not rounded"
    if count * dtype.itemsize < MIN_PER_NODE * nodes * real_bytes:
        return f"there are fewer than {MIN_PER_NODE:,} numbers per node to round"
    # Equal arrays need the fewest bits. These are the limits of ``widths.hpp`` for them.
    saves_a_quarter = rtol * 2 ** (6 * real_bytes - 2) >= math.sqrt(nodes - 1)
    if not saves_a_quarter or rtol * 2 ** (_MAX_WIDTH - 1) < nodes:
        return f"rtol={rtol:g} is too tight to save bytes"
    return ""


def is_rounded(count: int, dtype: np.dtype[Any], nodes: int, rtol: float) -> bool:
    """Return whether a sum of so many entries is rounded, if their values allow it."""
    return not why_exact(count, np.dtype(dtype), nodes, rtol)


def runs_of(arrays: Sequence[tuple[int, int]], real_bytes: int) -> Runs:
    """Return what may be rounded of the arrays with these begins and ends in a vector.

    That leaves out the first block, those with the last 16 numbers, and short incomplete blocks.
    """
    runs = []
    for index, (begin, end) in enumerate(arrays):
        is_last = index == len(arrays) - 1
        stop = end - _EXACT_END if is_last else end
        tail = (stop - begin) % BLOCK
        if is_last or tail * real_bytes <= SHORT_TAIL:
            stop -= tail
        start = begin + BLOCK if index == 0 else begin
        if start < stop:
            runs.append((start, stop))
    return tuple(runs)


def rounding_of(transport: Transport, rtol: float, runs: Runs) -> Rounding | None:
    """Return the argument of the native entries. Without them it is None, and rank 0 warns once."""
    if transport.lane is not None and (kernels := native_module()) is not None:
        return Rounding(rtol, runs, kernels.tolerance_kernels())
    warn_of_missing_module(transport)
    return None


def warn_of_missing_module(transport: Transport) -> None:
    """Warn once for a communicator, on its rank 0."""
    notice = transport.cached(_Notice)
    if transport.rank == 0 and not notice.is_given and not transport.freed:
        notice.is_given = True
        warnings.warn(
            "rtol needs the native module, so the sums are exact and send all their bytes; do not "
            f"select the reference backend, or {native.rebuild_hint()}",
            RuntimeWarning,
            stacklevel=1,  # so that Python shows it once for all communicators
        )


def rounding_for(transport: Transport, array: np.ndarray, op: str, rtol: float) -> Rounding | None:
    """Return how the all-reduce of one array rounds; None if it is exact."""
    if op not in ("sum", "mean"):
        return None
    runs = _runs_of_array(array.size, array.dtype, transport.shape.nodes, rtol)
    return rounding_of(transport, rtol, runs) if runs else None


def latencies_of(nodes: int) -> int:
    """Return the messages of a call that follow each other: those of the sample and of the ring."""
    return (nodes - 1).bit_length() + 2 * (nodes - 1)


def block_error(found: np.ndarray, exact: np.ndarray) -> float:
    """Return the smallest `rtol` that a real vector meets, if no block of `exact` is all zeros."""
    starts = np.arange(0, exact.size, BLOCK)
    errors = np.maximum.reduceat(abs(found - exact), starts)
    return float((errors / np.maximum.reduceat(abs(exact), starts)).max())


class _Notice:
    """Whether a communicator has warned that it cannot round."""

    is_given = False


@lru_cache(maxsize=256)
def _runs_of_array(count: int, dtype: np.dtype[Any], nodes: int, rtol: float) -> Runs:
    if why_exact(count, dtype, nodes, rtol):
        return ()
    real_bytes = _REAL_BYTES[dtype]
    return runs_of([(0, count * dtype.itemsize // real_bytes)], real_bytes)
