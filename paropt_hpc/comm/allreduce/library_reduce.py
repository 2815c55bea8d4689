"""Reductions by the MPI library: on request, and in place of missing native kernels."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm.allreduce.ring_allreduce import OPS
from paropt_hpc.comm.core.buffers import DTYPES, grown
from paropt_hpc.comm.core.transport import Transport
from paropt_hpc.comm.core.watchdog import blocking

ALL_OPS = (*OPS, "prod", "and", "or", "xor")
"""All reductions; the last three are bitwise, or logical for bool."""

ALL_DTYPES = (*DTYPES, *map(np.dtype, ("i1", "u1", "i2", "u2", "u4", "u8", "c8", "c16", "?")))
"""All dtypes that can be reduced, by our kernels or by the MPI library."""

_OF_TRUTH = {"sum": "or", "max": "or", "prod": "and", "min": "and"}
_PIECE = 32 * 1024  # elements of 8 or 16 bits that are converted to 32 bits at a time


def has_kernel(op: str, dtype: np.dtype[Any]) -> bool:
    """Return whether our ring computes this reduction even without the native module."""
    return op in OPS and dtype in DTYPES


class LibraryReducer:
    """Reduces buffers by the MPI library.

    All ranks get the same bits for products, and if the result does not depend on the order of the
    ranks.
    """

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._wide = np.empty(0, dtype=np.uint8)

    @property
    def memory_bytes(self) -> int:
        """Bytes of the buffer for conversion to 32 bits."""
        return self._wide.size

    def reduce(self, flat: NDArray[Any], op: str) -> None:
        """Reduce a vector in place, by the blocking calls, which are those that sites tune."""
        self._transport.entries.barrier()
        self._reduce_pieces(flat, op)

    def sum_in_one_call(self, source: NDArray[Any], target: NDArray[Any]) -> None:
        """Sum floats of at least 32 bits, so that no Python code sees a part of the result."""
        from mpi4py import MPI

        self._transport.entries.barrier()
        own = MPI.IN_PLACE if np.may_share_memory(source, target) else source
        with blocking(self._transport, "allreduce"):
            self._transport.mpi.Allreduce(own, target)

    def _reduce_pieces(self, flat: NDArray[Any], op: str) -> None:
        if flat.dtype == np.bool_:
            flat, op = flat.view(np.uint8), _OF_TRUTH.get(op, op)
        if flat.dtype.kind == "u" and op in ("min", "max"):
            # Some libraries compare them as signed numbers. Flipping the top bit keeps the order.
            flat ^= (top := flat.dtype.type(1 << 8 * flat.itemsize - 1))
            self._reduce_pieces(flat.view(f"i{flat.itemsize}"), op)
            flat ^= top
            return
        # MPI has no 16-bit floats, and their sum could overflow. Sums of short integers must wrap
        # around, but Open MPI saturates them on some processors.
        whole = flat.dtype.kind in "iu"
        narrow = flat.itemsize < 4 and (not whole or op == "sum")
        step = min(self._transport.options.max_count, _PIECE if narrow else flat.size)
        for begin in range(0, flat.size, max(1, step)):
            piece = flat[begin : begin + step]
            wide = self._widened(piece) if narrow else piece
            with blocking(self._transport, "allreduce"):
                self._reduce(wide, op)
            with np.errstate(all="ignore"):
                if op == "mean":
                    wide /= wide.dtype.type(self._transport.size)
                if narrow:
                    piece[:] = wide

    def _reduce(self, piece: NDArray[Any], op: str) -> None:
        from mpi4py import MPI

        transport = self._transport
        names = {"mean": "SUM", "and": "BAND", "or": "BOR", "xor": "BXOR"}
        mpi_op = getattr(MPI, names.get(op, op.upper()))
        if op != "prod":
            transport.mpi.Allreduce(MPI.IN_PLACE, piece, op=mpi_op)
            return
        # One rank computes the product, because ranks might round differently.
        own = MPI.IN_PLACE if transport.rank == 0 else piece
        target = piece if transport.rank == 0 else None
        transport.mpi.Reduce(own, target, op=mpi_op)
        transport.mpi.Bcast(piece)

    def _widened(self, piece: NDArray[Any]) -> NDArray[Any]:
        """Copy to a buffer of int32 or float32, which the next call overwrites."""
        nbytes = 4 * piece.size
        self._wide = grown(self._wide, nbytes)
        wide = self._wide[:nbytes].view(np.int32 if piece.dtype.kind in "iu" else np.float32)
        wide[:] = piece
        return wide
