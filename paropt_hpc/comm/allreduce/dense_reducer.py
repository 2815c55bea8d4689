"""The dense all-reduces of a communicator, in the foreground and in the background."""

from __future__ import annotations

import time
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm.allreduce.library_reduce import (
    ALL_DTYPES,
    LibraryReducer,
    check_reduction,
    has_kernel,
)
from paropt_hpc.comm.allreduce.ring_allreduce import ring_volume, run_reference
from paropt_hpc.comm.core._array_order import in_c_order, in_memory_order
from paropt_hpc.comm.core.buffers import as_numbers, for_kernel, grown
from paropt_hpc.comm.core.lanes import Progress
from paropt_hpc.comm.core.request import Request
from paropt_hpc.comm.core.transport import Transport
from paropt_hpc.comm.network.cost_model import Choice
from paropt_hpc.comm.network.pacing import PacedThread
from paropt_hpc.comm.transfers.data_movement import check_parts

__all__ = ["DenseReducer"]


class _Reduction(NamedTuple):
    """The checked arguments of one reduction."""

    began: float  # result of `Transport.begin`
    source: NDArray[Any]
    target: NDArray[Any]  # may be the source
    op: str
    algorithm: str


class DenseReducer:
    """Reduces the buffers of one communicator, in the foreground or in the background.

    The arguments of `run` and `start` are those of :meth:`Communicator.allreduce`.
    """

    def __init__(self, transport: Transport, choice: Choice) -> None:
        self._transport = transport
        self._choice = choice
        self._progress: Progress | None = None
        self._library = LibraryReducer(transport)
        self._whole = np.empty(0, dtype=np.uint8)  # scratch memory of reduce-scatters
        self._moving = 0.0  # start of the last reduction's transfer over an emulated link
        if transport.lane is not None:
            transport.lane.native.set_plan(choice.plan)

    def run(
        self, buffer: NDArray[Any], op: str, algorithm: str, out: NDArray[Any] | None = None
    ) -> None:
        """Reduce a buffer, in place or into `out`."""
        buffer, out, store = in_c_order(buffer, out)
        reduction = self._begin("allreduce", buffer, op, algorithm, out)
        sent = self._reduce(reduction)
        self._finish("allreduce", reduction, *self._volume(reduction, sent))
        store()

    def start(
        self, buffer: NDArray[Any], op: str, algorithm: str, out: NDArray[Any] | None = None
    ) -> Request:
        """Begin to reduce a buffer; see :meth:`Communicator.iallreduce`."""
        transport = self._transport
        buffer, out, store = in_c_order(buffer, out)
        reduction = self._begin("iallreduce", buffer, op, algorithm, out)
        if not self._runs_in_background(reduction.algorithm):
            sent = self._reduce(reduction)
            self._finish("iallreduce", reduction, *self._volume(reduction, sent))
            store()
            return Request()
        job = self._background().start(reduction.algorithm, reduction.source, reduction.target, op)
        transport.leave()
        seconds = time.perf_counter() - reduction.began
        transport.traffic.record("iallreduce", 0, 0, seconds, begun=reduction.began)

        def wait() -> None:
            began = time.perf_counter()
            sent = transport.natively(job.wait, transport.look)
            waited = time.perf_counter() - began
            volume = self._volume(reduction, sent)
            transport.traffic.record("iallreduce", *volume, waited, waited, calls=0)
            store()

        return Request(job.done, wait)

    def reduce_scatter(self, buffer: NDArray[Any], out: NDArray[Any], op: str) -> None:
        """Reduce a buffer and keep one part; see :meth:`Communicator.reduce_scatter`."""
        transport = self._transport
        began = transport.begin()
        buffer, out = in_memory_order(buffer, out)
        source = as_numbers(buffer, writable=False, dtypes=ALL_DTYPES)
        as_numbers(out, "out", dtypes=ALL_DTYPES)
        check_reduction(op, source.dtype)
        place = check_parts(transport, ("out", out), ("buffer", buffer))
        source, out = for_kernel(source, op), for_kernel(out.reshape(-1), op)
        algorithm = self._chosen("auto", op, source)
        transport.check_same_call("reduce_scatter", f"{op} of {source.size} {source.dtype}")
        reduction = _Reduction(began, source, source, op, algorithm)
        volume = 0 if algorithm.startswith("hierarchical") else source.nbytes - place.size
        self._await_link()
        if transport.lane is not None and algorithm != "mpi":
            transport.entries.reduce_scatter(source, out, op)
        else:
            self._whole = grown(self._whole, source.nbytes)
            whole = self._whole[: source.nbytes].view(source.dtype)
            self._without_lane(reduction._replace(target=whole), gather=False)
            begin = transport.rank * out.size
            out[:] = whole[begin : begin + out.size]
        if algorithm == "mpi":  # only its whole all-reduce has the promised bits
            self._finish("reduce_scatter", reduction, *self._volume(reduction, 0))
        else:
            way = algorithm if algorithm == "ring" else "halving_doubling"
            self._finish("reduce_scatter", reduction._replace(algorithm=way), volume, volume, 0.5)

    @property
    def memory_bytes(self) -> int:
        """Bytes of memory of the background thread and of scratch vectors."""
        in_background = 0 if self._progress is None else self._progress.lane.memory()
        return in_background + self._library.memory_bytes + self._whole.size

    def set_timeout(self, seconds: float) -> None:
        """Let reductions in the background wait that long for a rank; 0 for no limit; local."""
        if self._progress is not None:
            self._progress.lane.native.set_timeout(seconds)

    def free(self) -> None:
        """Finish the reductions in the background, then free their memory; collective.

        After a failed collective it is local, and these reductions end with an error.
        """
        if self._progress is None:
            return
        self._progress.free(failed=self._transport.failed)
        self._progress = None

    def _begin(
        self,
        operation: str,
        buffer: NDArray[Any],
        op: str,
        algorithm: str,
        out: NDArray[Any] | None,
    ) -> _Reduction:
        """Check the arguments, choose the algorithm, and compare the call with the other ranks."""
        began = self._transport.begin()
        source, target = _reducible(buffer, out, op)
        chosen = self._chosen(algorithm, op, source)
        self._transport.check_same_call(
            operation, f"{op} of {source.size} {source.dtype}, {algorithm}"
        )
        return _Reduction(began, source, target, op, chosen)

    def _chosen(self, algorithm: str, op: str, source: NDArray[Any]) -> str:
        """Return the algorithm for `source`: ``"mpi"`` if there is no kernel of ours."""
        chosen = self._choice.choose(algorithm, source.nbytes, narrow=source.itemsize == 2)
        if has_kernel(op, source.dtype):
            return chosen
        if algorithm not in ("auto", "mpi"):
            raise ValueError(
                f"algorithm {algorithm!r} has no {op!r} of {source.dtype}; use 'auto', which "
                "uses the MPI library"
            )
        return "mpi"

    def _reduce(self, reduction: _Reduction) -> int:
        """Reduce in the foreground; return the bytes sent, without those of the MPI library."""
        transport = self._transport
        _, source, target, op, algorithm = reduction
        self._await_link()
        if transport.size > 1 and algorithm != "mpi" and transport.lane is not None:
            reduce = transport.lane.native.allreduce
            return int(transport.natively(reduce, algorithm, source, target, op))
        return self._without_lane(reduction)

    def _await_link(self) -> None:
        """Begin the transfer over an emulated link when all ranks have arrived."""
        if self._transport.options.link is not None:
            self._transport.barrier("allreduce")
            self._moving = time.perf_counter()

    def _without_lane(self, reduction: _Reduction, *, gather: bool = True) -> int:
        transport = self._transport
        _, source, target, op, algorithm = reduction
        if source is not target:
            target[:] = source
        if transport.size == 1:
            return 0
        if algorithm == "mpi":
            self._library.reduce(target, op)
            return 0
        options, wait = transport.options, partial(transport.wait, "allreduce")
        limits = min(options.segment_bytes, options.duplex_bytes), options.max_count
        return run_reference(transport.mpi, target, op, *limits, wait, gather=gather)

    def _finish(
        self, operation: str, reduction: _Reduction, sent: int, received: int, share: float = 1.0
    ) -> None:
        """Count a reduction; over an emulated link it takes a share of an all-reduce's time."""
        transfer = None
        if self._transport.options.link is not None:
            seconds = self._choice.seconds(reduction.algorithm, reduction.source.nbytes)
            transfer = self._moving, share * seconds
        self._transport.finish(operation, reduction.began, sent, received, transfer)

    def _volume(self, reduction: _Reduction, sent: int) -> tuple[int, int]:
        """Return the bytes sent and received, counted as in `paropt_hpc.comm.Traffic`."""
        transport, source = self._transport, reduction.source
        volume = ring_volume(source.size, source.itemsize, transport.rank, transport.size)
        if transport.size == 1 or reduction.algorithm in ("shared", "mpi"):
            return volume
        if reduction.algorithm == "ring":
            return sent, volume[1] * sent // max(1, volume[0])
        return sent, sent

    def _runs_in_background(self, algorithm: str) -> bool:
        if self._transport.size == 1 or self._transport.module is None or algorithm == "mpi":
            return False
        from mpi4py import MPI

        return algorithm == "shared" or MPI.Query_thread() == MPI.THREAD_MULTIPLE

    def _background(self) -> Progress:
        """Return the background thread; the first call creates it, which is collective."""
        if self._progress is None:
            transport = self._transport
            assert transport.module is not None
            transport.barrier("iallreduce")
            options = transport.options
            paced = (
                None if options.link is None else PacedThread(options.link, self._choice.seconds)
            )
            self._progress = Progress(transport.module, transport.mpi.Dup(), options, paced)
            self._progress.lane.native.set_plan(self._choice.plan)
        return self._progress


def _reducible(
    buffer: NDArray[Any], out: NDArray[Any] | None, op: str
) -> tuple[NDArray[Any], NDArray[Any]]:
    """Check the arguments of a reduction; return its input and output as vectors."""
    flat = as_numbers(buffer, writable=out is None, dtypes=ALL_DTYPES)
    check_reduction(op, flat.dtype)
    if out is None:
        flat = for_kernel(flat, op)
        return flat, flat
    result = as_numbers(out, "out", dtypes=ALL_DTYPES)
    if result.dtype != flat.dtype or out.shape != buffer.shape:
        raise ValueError(
            f"out must match buffer, {buffer.shape} {buffer.dtype}, got {out.shape} {out.dtype}"
        )
    if np.may_share_memory(flat, result) and flat.ctypes.data != result.ctypes.data:
        raise ValueError("out must be buffer itself or not overlap it; pass a copy")
    return for_kernel(flat, op), for_kernel(result, op)
