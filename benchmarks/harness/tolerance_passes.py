"""The codec of ``allreduce(rtol=1e-4)``, as a ring of two nodes calls it."""

from collections.abc import Callable
from functools import partial

import numpy as np

from paropt_hpc.comm.allreduce.rounded_entries import BLOCK
from paropt_hpc.kernels import backend

__all__ = ["BLOCK", "passes"]

RTOL = 1e-4
WIDTH = 16  # what the collective chooses for normally distributed entries
RECORD_BYTES = 4 + BLOCK // 8 * WIDTH


def passes(x: np.ndarray) -> dict[str, Callable[[], object]]:
    """Return the three passes over whole blocks, after a check of their result."""
    native = backend.native_module()
    arrived, summed = np.zeros((2, x.size // BLOCK * RECORD_BYTES), np.uint8)
    out = np.empty_like(x)
    encode = partial(native.tolerance_encode, x)
    calls = {  # a hop has the width that arrives, its own, the tolerance and the divisor
        "encode": partial(encode, None, (WIDTH, WIDTH, 0.0, 1), arrived),
        "add and encode": partial(encode, arrived, (WIDTH, WIDTH, RTOL, 1), summed),
        "decode": partial(native.tolerance_decode, summed, WIDTH, out),
    }
    for call in calls.values():
        call()
    # A rejected block would be quicker, and decodes to zeros.
    error, peak = (abs(one).reshape(-1, BLOCK).max(axis=1) for one in (out - 2 * x, 2 * x))
    np.testing.assert_array_less(error, RTOL * peak)
    return calls
