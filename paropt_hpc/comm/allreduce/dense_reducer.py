"""The dense all-reduces of a communicator, in the foreground and in the background."""

import time
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm.allreduce.ring_allreduce import OPS, check_op, ring_volume
from paropt_hpc.comm.allreduce.rounded_entries import Rounding, latencies_of, rounding_for
from paropt_hpc.comm.core import buffers
from paropt_hpc.comm.core.collective_base import GIVEN_UP, Transport
from paropt_hpc.comm.core.request import Request
from paropt_hpc.comm.core.threads import in_this_float_mode
from paropt_hpc.comm.core.watchdog import blocking
from paropt_hpc.comm.network.cost_model import Choice
from paropt_hpc.comm.network.emulated_link import WorkerThread, sleep_until
from paropt_hpc.comm.transfers.data_movement import check_parts

ALL_OPS = (*OPS, "prod", "and", "or", "xor")
"""All reductions; the last three are bitwise, or logical for bool."""

ALL_DTYPES = (
    *buffers.DTYPES,
    *map(np.dtype, ("i1", "u1", "i2", "u2", "u4", "u8", "c8", "c16", "?")),
)
"""All dtypes that can be reduced, by our kernels or by the MPI library."""

_OF_TRUTH = {"sum": "or", "max": "or", "prod": "and", "min": "and"}
_PIECE = 32 * 1024  # elements of 8 or 16 bits that are converted to 32 bits at a time


def has_kernel(op: str, dtype: np.dtype[Any]) -> bool:
    """Return whether our ring computes this reduction even without the native module."""
    return op in OPS and dtype in buffers.DTYPES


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
        self._wide = buffers.grown(self._wide, nbytes)
        wide = self._wide[:nbytes].view(np.int32 if piece.dtype.kind in "iu" else np.float32)
        wide[:] = piece
        return wide


class _Reduction(NamedTuple):
    """The checked arguments of one reduction."""

    began: float  # result of `Transport.begin`
    source: NDArray[Any]
    target: NDArray[Any]  # may be the source
    op: str
    algorithm: str
    rounding: Rounding | None = None  # takes the place of the algorithm


class DenseReducer:
    """Reduces the buffers of one communicator, in the foreground or in the background.

    The arguments of `run` and `start` are those of :meth:`Communicator.allreduce`.
    """

    def __init__(self, transport: Transport, choice: Choice) -> None:
        self._transport = transport
        self._choice = choice
        self._paced: WorkerThread | None = None  # for background calls over an emulated link
        self._library = LibraryReducer(transport)
        self._whole = np.empty(0, dtype=np.uint8)  # scratch memory of reduce-scatters
        self._moving = 0.0  # start of the last reduction's transfer over an emulated link
        transport.endpoint.set_plans(choice.plan, choice.our_plan)

    def run(
        self,
        buffer: NDArray[Any],
        op: str,
        algorithm: str,
        out: NDArray[Any] | None = None,
        rtol: float = 0.0,
    ) -> None:
        """Reduce a buffer, in place or into `out`."""
        buffer, out, store = buffers.in_c_order(buffer, out)
        reduction, detail = self._begin(buffer, op, algorithm, out, rtol)
        with self._transport.collective("allreduce", detail):
            volume = self._reduce(reduction)
        self._finish("allreduce", reduction, *volume)
        store()

    def average_rounded(self, rounding: Rounding | None, vector: NDArray[Any]) -> None:
        """Average a vector of several arrays in place, with a given rounding."""
        reduction, detail = self._begin(vector, "mean", "auto", None, 0.0)
        reduction = reduction._replace(rounding=rounding)
        detail += f", rtol={rounding.rtol!r}" if rounding else ""
        with self._transport.collective("allreduce", detail):
            volume = self._reduce(reduction)
        self._finish("allreduce", reduction, *volume)

    def start(
        self,
        buffer: NDArray[Any],
        op: str,
        algorithm: str,
        out: NDArray[Any] | None = None,
        rtol: float = 0.0,
    ) -> Request:
        """Begin to reduce a buffer; see :meth:`Communicator.iallreduce`."""
        transport = self._transport
        buffer, out, store = buffers.in_c_order(buffer, out)
        reduction, detail = self._begin(buffer, op, algorithm, out, rtol)
        if algorithm == "auto" and transport.endpoint.can_start(ours := self._ours(reduction)):
            reduction = reduction._replace(algorithm=ours)
        starts = transport.endpoint.can_start(reduction.algorithm)
        with transport.collective("iallreduce", detail):
            outcome: Any = self._start(reduction) if starts else self._reduce(reduction)
        if not starts:
            self._finish("iallreduce", reduction, *outcome)
            store()
            return Request()
        transport.count_start("iallreduce", reduction.began)

        def wait() -> None:
            began = time.perf_counter()
            try:
                request = outcome if transport.options.link is None else outcome.result()
            except GIVEN_UP:
                transport.fail()
                raise
            request.wait()
            transport.count_wait("iallreduce", began, *request._volume)
            store()

        return Request(outcome.done, wait)

    def _ours(self, reduction: _Reduction) -> str:
        """Return the algorithm of the background lane: the library's would block."""
        return self._choice.ours(reduction.source.nbytes, narrow=_is_narrow(reduction.source))

    def _start(self, reduction: _Reduction) -> Any:
        """Return the native request; over an emulated link, a future of the finished one."""
        _, source, target, op, algorithm, rounding = reduction
        entries, link = self._transport.entries, self._transport.options.link
        if rounding:
            start = partial(entries.rounded_iallreduce, source, op, target, rounding)
        else:
            start = partial(entries.iallreduce, source, op, algorithm, target)
        if link is None:
            return start()

        def paced() -> Any:
            entries.iallreduce(np.zeros(1), "sum", "recursive_doubling", None)._wait_in_background()
            self._take_moved_share(background=True)
            arrived, request = time.perf_counter(), start()
            request._wait_in_background()
            # During the latencies, the link is free for other messages.
            moved = round(source.nbytes * self._take_moved_share(background=True))
            latencies, total = (self._choice.seconds(algorithm, n) for n in (1, moved))
            if rounding:
                latencies, total = map(self._rounded_seconds, (0, max(request._volume)))
            busy = max(0.0, total - latencies)
            sleep_until(link.outgoing.occupy(busy, arrived) + total - busy)
            return request

        self._paced = self._paced or WorkerThread()
        return self._paced.start(in_this_float_mode(paced))

    def reduce_scatter(self, buffer: NDArray[Any], out: NDArray[Any], op: str) -> None:
        """Reduce a buffer and keep one part; see :meth:`Communicator.reduce_scatter`."""
        transport = self._transport
        began = transport.begin()
        buffer, out = buffers.in_memory_order(buffer, out)
        source = buffers.as_numbers(buffer, writable=False, dtypes=ALL_DTYPES)
        buffers.as_numbers(out, "out", dtypes=ALL_DTYPES)
        check_op(op, source.dtype, ALL_OPS)
        place = check_parts(transport, ("out", out), ("buffer", buffer))
        source, out = buffers.for_kernel(source, op), buffers.for_kernel(out.reshape(-1), op)
        algorithm = self._chosen("auto", op, source)
        reduction = _Reduction(began, source, source, op, algorithm)
        is_counted = transport.lane is not None and algorithm != "shared"  # by its messages
        volume = 0 if is_counted else source.nbytes - place.size
        with transport.collective("reduce_scatter", f"{op} of {source.size} {source.dtype}"):
            if algorithm == "mpi":  # only its whole all-reduce has the promised bits
                self._whole = buffers.grown(self._whole, source.nbytes)
                whole = self._whole[: source.nbytes].view(source.dtype)
                of_library = self._reduce(reduction._replace(target=whole))
                out[:] = np.split(whole, transport.size)[transport.rank]
            else:
                self._await_link()
                transport.entries.reduce_scatter(source, out, op)
        if algorithm == "mpi":
            self._finish("reduce_scatter", reduction, *of_library)
        else:
            way = algorithm if algorithm == "ring" else "halving_doubling"
            self._finish("reduce_scatter", reduction._replace(algorithm=way), volume, volume, 0.5)

    @property
    def memory_bytes(self) -> int:
        """Bytes of memory of scratch vectors."""
        return self._library.memory_bytes + self._whole.size

    def set_timeout(self, seconds: float) -> None:
        """Let reductions in the background wait that long for a rank; 0 for no limit; local."""
        self._transport.endpoint.set_timeout(seconds, True)
        self._transport.set_timeout(self._transport.options.timeout)  # of the other calls

    def free(self) -> None:
        """Finish the reductions over an emulated link; after a failure they end with an error."""
        if self._paced is not None:
            self._transport.endpoint.stop(self._transport.failed)
            self._paced.stop()

    def _begin(
        self, buffer: NDArray[Any], op: str, algorithm: str, out: NDArray[Any] | None, rtol: float
    ) -> tuple[_Reduction, str]:
        """Check the arguments and choose the algorithm; also return what checking mode compares."""
        began = self._transport.begin()
        source, target = _reducible(buffer, out, op)
        reduction = _Reduction(began, source, target, op, self._chosen(algorithm, op, source))
        detail = f"{op} of {source.size} {source.dtype}, {algorithm}"
        if not rtol:
            return reduction, detail
        rounding = rounding_for(self._transport, source, op, rtol)
        return reduction._replace(rounding=rounding), f"{detail}, rtol={rtol!r}"

    def _chosen(self, algorithm: str, op: str, source: NDArray[Any]) -> str:
        """Return the algorithm for `source`: ``"mpi"`` if there is no kernel of ours."""
        chosen = self._choice.choose(algorithm, source.nbytes, narrow=_is_narrow(source))
        if self._choice.is_native or self._transport.size == 1 or has_kernel(op, source.dtype):
            return chosen
        if algorithm not in ("auto", "mpi"):
            reason = f"algorithm {algorithm!r} has no {op!r} of {source.dtype}"
            raise ValueError(f"without the native module, {reason}; use 'auto'")
        return "mpi"

    def _reduce(self, reduction: _Reduction) -> tuple[int, int]:
        """Reduce in the foreground; return the bytes sent and received, if no message has them."""
        transport = self._transport
        _, source, target, op, algorithm, rounding = reduction
        self._await_link()
        if rounding:
            before = transport.endpoint.usage()
            transport.entries.rounded_allreduce(source, op, target, rounding)
            after = transport.endpoint.usage()
            return after[0] - before[0], after[1] - before[1]
        if algorithm == "mpi" and transport.defers_signals and op == "sum":
            self._library.sum_in_one_call(source, target)
        elif algorithm == "mpi" and transport.size > 1:
            target[:] = source
            self._library.reduce(target, op)
        else:
            transport.entries.allreduce(source, op, algorithm, target)
        if algorithm not in ("shared", "mpi") and transport.lane:
            return 0, 0
        return ring_volume(source.size, source.itemsize, transport.rank, transport.size)

    def _await_link(self) -> None:
        """Begin the transfer over an emulated link when all ranks have arrived."""
        if self._transport.options.link is not None:
            self._transport.entries.barrier()
            self._take_moved_share()
            self._moving = time.perf_counter()

    def _take_moved_share(self, *, background: bool = False) -> float:
        """Return the share of the bytes that skipped zeros have left since the last call."""
        if (lane := self._transport.lane) is None:
            return 1.0
        return float((lane.background if background else lane.native).take_moved_share())

    def _finish(
        self, operation: str, reduction: _Reduction, sent: int, received: int, share: float = 1.0
    ) -> None:
        """Count a reduction; over an emulated link it takes a share of an all-reduce's time."""
        transfer = None
        if self._transport.options.link is not None:
            moved = round(reduction.source.nbytes * self._take_moved_share())
            seconds = self._choice.seconds(reduction.algorithm, moved)
            if reduction.rounding:
                seconds = self._rounded_seconds(max(sent, received))
            transfer = self._moving, share * seconds
        self._transport.finish(operation, reduction.began, sent, received, transfer)

    def _rounded_seconds(self, nbytes: int) -> float:
        """Return the time on the emulated link of a rounded all-reduce with these bytes."""
        link = self._transport.options.link
        assert link is not None
        return link.seconds(nbytes, latencies_of(self._transport.size))


def _is_narrow(vector: NDArray[Any]) -> bool:
    return vector.itemsize == 2 and vector.dtype.kind not in "iu"


def _reducible(
    buffer: NDArray[Any], out: NDArray[Any] | None, op: str
) -> tuple[NDArray[Any], NDArray[Any]]:
    """Check the arguments of a reduction; return its input and output as vectors."""
    flat = buffers.as_numbers(buffer, writable=out is None, dtypes=ALL_DTYPES)
    check_op(op, flat.dtype, ALL_OPS)
    if out is None:
        flat = buffers.for_kernel(flat, op)
        return flat, flat
    result = buffers.as_numbers(out, "out", dtypes=ALL_DTYPES)
    if result.dtype != flat.dtype or out.shape != buffer.shape:
        raise ValueError(
            f"out must match buffer, {buffer.shape} {buffer.dtype}, got {out.shape} {out.dtype}"
        )
    if np.may_share_memory(flat, result) and flat.ctypes.data != result.ctypes.data:
        raise ValueError("out must be buffer itself or not overlap it; allocate it separately")
    return buffers.for_kernel(flat, op), buffers.for_kernel(result, op)
