"""The sparse exchange: the sum over all ranks of gradients that a compressor has shrunk."""

import math
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm import Communicator
from paropt_hpc.comm._adoption import AnyCommunicator, as_communicator
from paropt_hpc.compress import Compressor, Quantize, RandomK, Whole, why_whole
from paropt_hpc.errors import ConfigError, on_every_rank
from paropt_hpc.exchange import sparse_ranges, sparse_schemes
from paropt_hpc.exchange.exchange import Exchange, ExchangeConfig
from paropt_hpc.exchange.quantized import QuantizedMean
from paropt_hpc.exchange.sparse_schemes import SparseResult, Sum, SumMemory
from paropt_hpc.kernels import device
from paropt_hpc.kernels import message as messages
from paropt_hpc.kernels.arrays import Array, all_finite, clip, to_host
from paropt_hpc.kernels.memory import memory_of
from paropt_hpc.settings import PositiveFloat

__all__ = ["SCHEMES", "Sparse", "SparseConfig", "sparse_allreduce"]

SCHEMES = ("auto", "allgather", "split", "reselect", "dense")


class Sparse(Exchange):
    """Averages compressed gradients.

    Gradients of fewer than `paropt_hpc.compress.MIN_ENTRIES` entries, and those of a single rank,
    are not compressed; `sent_whole` is then the reason.

    Parameters
    ----------
    comm : Communicator
        The ranks that train together.
    compressor : Compressor
        The compressor of this rank. With `RandomK`, where all ranks send the same positions, the
        values are summed by a dense all-reduce; otherwise messages are summed.
    scheme : {"auto", "allgather", "split", "reselect", "dense"}
        How messages are summed; see `sparse_allreduce`. With `Quantize`, ``"auto"`` never sends
        more bits than it names: from 3 ranks on, the owner of a range quantizes its mean again.
    clip_norm : float, optional
        Clip the gradient of each rank to this Euclidean norm before compression [1]_, section 3.2.

    References
    ----------
    .. [1] Y. Lin et al., "Deep gradient compression", ICLR 2018. Its limit is :math:`P^{-1/2}`
       times that of the sum over P ranks, which is :math:`P^{1/2}` times that of the mean.
    """

    def __init__(
        self,
        comm: AnyCommunicator,
        compressor: Compressor,
        scheme: str = "auto",
        *,
        clip_norm: float | None = None,
    ) -> None:
        comm = as_communicator(comm)
        super().__init__(comm)
        if clip_norm is not None and not clip_norm > 0:
            raise ConfigError(f"clip_norm must be above 0, got {clip_norm}")
        self.compressor = compressor
        self.scheme = scheme
        self.clip_norm = clip_norm
        self._used: Compressor | Whole = compressor
        self._memory = SumMemory()
        self._quantized = None
        if isinstance(compressor, Quantize) and scheme == "auto":
            self._quantized = QuantizedMean(comm, compressor)

    def start(self, n: int, dtype: np.dtype[Any], xp: Any = np) -> None:
        """Allocate buffers for gradients of `n` entries; clear the residual."""
        super().start(n, dtype, xp)
        self.sent_whole = why_whole(n, self.comm.size)
        self._used = Whole(self.compressor) if self.sent_whole else self.compressor
        self.density = 1.0 if self.sent_whole else self.compressor.density
        self._used.start(n, dtype, xp)
        self._memory = SumMemory()

    @property
    def residual(self) -> Array | None:
        """The residual of this rank, not a copy; None if it is empty."""
        return self._used.residual if self._used.residual.size else None

    def send(self, gradient: Array, bucket: slice) -> None:
        """Do nothing: `finish` sends the whole gradient."""

    def finish(self, gradient: Array, *, check: bool = False) -> bool:
        """Compress, sum over the ranks and divide; collective. See `Exchange.finish`."""
        # Before the gradient is added to the residual: subtracting it again would not be exact.
        if check:
            self.comm.allreduce(finite := np.array([all_finite(gradient)], np.float32), "min")
            if not finite[0]:
                return False
        if self.clip_norm is not None:
            clip(gradient, self.clip_norm)
        if isinstance(self._used, RandomK | Whole) and self._used.summable:
            with self.span("compress"):
                values = self._used.take(gradient)
            self.comm.allreduce(values, "mean")
            self._used.put(values, gradient)
        elif self._quantized is not None and self.comm.size > 2:
            self._quantized.average(gradient)
        else:
            self._sum_messages(gradient)
        return True

    def _sum_messages(self, gradient: Array) -> None:
        with self.span("compress"):
            message = self.compressor.compress(gradient)
        scheme = self.scheme if self._quantized is None else "allgather"
        result = sparse_allreduce(self.comm, message, gradient, scheme, memory=self._memory)
        self.compressor.add_to_residual(result.dropped_indices, result.dropped_values)
        # Divide after the sum, so that the bits do not depend on the scheme.
        if self.comm.size > 1:
            gradient *= 1 / self.comm.size

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the compressor and, for `reselect`, the ranges of the ranks."""
        state = {"compressor": self._used.state_dict()}
        kept = self.scheme == "reselect" and self._memory.bounds is not None
        return state | ({"bounds": self._memory.bounds} if kept else {})

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a saved state."""
        self._used.load_state_dict(state["compressor"])
        bounds = state.get("bounds")
        # With another number of ranks the ranges are computed again.
        fits = bounds is not None and bounds.size == self.comm.size + 1
        self._memory.bounds = to_host(bounds) if fits else None


class SparseConfig(ExchangeConfig):
    """Compressed gradients are sent; the table `[compress]` selects the compression."""

    name: Literal["sparse"] = "sparse"
    # how compressed gradients are summed
    scheme: Literal["auto", "allgather", "split", "reselect", "dense"] = "auto"
    # largest norm of one rank's gradient, divided by the square root of the number of ranks
    clip_norm: PositiveFloat | None = None

    compresses = True

    def build(self, comm: Communicator, compressor: Compressor | None) -> Sparse:
        """Return the exchange."""
        assert compressor is not None  # `check` guarantees it
        clip_norm = None if self.clip_norm is None else self.clip_norm * math.sqrt(comm.size)
        return Sparse(comm, compressor, self.scheme, clip_norm=clip_norm)


def sparse_allreduce(
    comm: AnyCommunicator,
    message: NDArray[np.uint8],
    dense_out: NDArray[Any],
    scheme: str = "auto",
    *,
    op: str = "sum",
    keep: int | None = None,
    memory: SumMemory | None = None,
) -> SparseResult:
    """Sum the sparse vectors of all ranks into a dense one.

    Collective: every rank passes a message for a vector of the same length and dtype, and the
    same `scheme`, `op` and `keep`. All ranks get bitwise identical results.

    Parameters
    ----------
    comm : Communicator
        The ranks whose vectors are summed.
    message : ndarray, shape (m,), uint8
        A message from :func:`paropt_hpc.kernels.message.encode`; the number of entries may differ
        between ranks and be 0.
    dense_out : ndarray, shape (n,), float32 or float64, contiguous, aligned, writable
        Overwritten with the result; has the length and the dtype of the message. If it is on a GPU,
        `message` and the arrays of all other ranks must be too.
    scheme : {"auto", "allgather", "split", "reselect", "dense"}
        ``"auto"`` selects the exact scheme with the least predicted time, see
        :func:`paropt_hpc.exchange.sparse_ranges.choose_scheme`. ``"dense"`` is an all-reduce of the
        decoded vector. See :mod:`paropt_hpc.exchange.sparse_schemes` for the others.
    op : {"sum", "mean"}
        The mean is the sum times the rounded value of 1/P.
    keep : int, optional
        For ``"reselect"``: number of entries k that the result keeps, k/P of each range. Default:
        the number of entries in the longest message.
    memory : SumMemory, optional
        Ranges and buffers to reuse. Pass the same object, on all ranks, in all calls for vectors of
        one length and kind. Default: a new one.

    Returns
    -------
    SparseResult
        With ``"reselect"`` it contains the dropped sums of this rank's range. Add them to the
        residual, so that nothing is lost: ``result + dropped entries of all ranks`` equals, bit for
        bit, the sum of all messages, added in the order of the ranks.

    Raises
    ------
    TypeError, ValueError
        An argument is invalid; nothing has been sent. Or the ranks passed different arguments;
        every rank raises, and the text names the ranks.
    CollectiveTimeout
        A rank did not arrive.
    MessageError
        A message is damaged; every rank raises. `dense_out` is then undefined.
    """
    comm = as_communicator(comm)
    if scheme not in SCHEMES:
        raise ValueError(f"scheme must be one of {', '.join(SCHEMES)}, got {scheme!r}")
    if op not in ("sum", "mean"):
        raise ValueError(f"op must be sum or mean, got {op!r}")
    head = _checked_header(message, dense_out)
    if keep is not None and not 0 <= keep <= head.n:
        raise ValueError(f"keep must be in [0, {head.n}], got {keep}")
    memory = memory or SumMemory()
    records = _agree(comm, head, message, scheme, op, keep)
    leaves_gpu = device.is_device(message) and comm.size > 1
    call = Sum(
        comm=comm,
        original=message,
        message=memory.copy_to_host(message) if leaves_gpu else message,
        head=head,
        dense=dense_out,
        scale=1 if op == "sum" else 1 / comm.size,
        kept=int(records[:, 0].max()) if keep is None else keep,
        memory=memory,
        counts=records[:, 0],
        nbytes=records[:, 1],
    )
    result = _run(call, scheme, int(records[:, 2].sum()))
    if device.is_device(dense_out):
        return result._replace(
            dropped_indices=device.to_device_like(result.dropped_indices, dense_out),
            dropped_values=device.to_device_like(result.dropped_values, dense_out),
        )
    return result


def _checked_header(message: NDArray[np.uint8], dense_out: NDArray[Any]) -> messages.Header:
    head = messages.header(message)
    memory = memory_of(dense_out)
    memory.check_array("message", message, (np.dtype(np.uint8),))
    memory.check_array("dense_out", dense_out, (head.dtype,), writable=True, length=head.n)
    memory.check_separate("message", message, "dense_out", dense_out)
    return head


def _agree(
    comm: Communicator,
    head: messages.Header,
    message: NDArray[np.uint8],
    scheme: str,
    op: str,
    keep: int | None,
) -> NDArray[np.int64]:
    """Gather entries, bytes and index bytes; raise on every rank unless the rest is equal."""
    common = (
        head.n,
        head.dtype.itemsize,
        SCHEMES.index(scheme),
        op == "mean",
        -1 if keep is None else keep,
    )
    own = np.array((head.k, message.size, head.index_bytes, *common))
    records = np.empty((comm.size, own.size), own.dtype)
    comm.allgather(own, records)
    if not (records[:, 3:] == common).all():
        raise on_every_rank(ValueError(_difference(records[:, 3:])))
    return records


def _difference(common: NDArray[np.int64]) -> str:
    """Describe the first argument that differs between the ranks; `common` has a row per rank."""
    names = ("length", "bytes per value", "scheme", "op", "keep")
    differs = common != common[0]
    column = int(np.flatnonzero(differs.any(axis=0))[0])
    shown = ", ".join(map(str, np.flatnonzero(differs[:, column])[:8].tolist()))
    return (
        f"sparse all-reduce: all ranks must pass the same {names[column]}, but rank {shown} "
        "passed a different one than rank 0"
    )


def _run(call: Sum, scheme: str, index_bytes: int) -> SparseResult:
    """Run a scheme; `index_bytes` is the total size of the indices in all messages."""
    if call.comm.size == 1:
        call.write_sum([call.original], call.head.k)
        return sparse_schemes.exact(call, "allgather" if scheme == "auto" else scheme)
    if scheme == "auto":
        union = call.memory.union
        if union is None:
            union = sparse_ranges.expected_union(call.head.n, call.counts)
        sent = (int(call.nbytes.sum()) - index_bytes) / max(1, int(call.counts.sum()))
        widening = max(0.0, call.head.dtype.itemsize - sent)
        load = sparse_ranges.Load(call.counts, call.nbytes, union, widening)
        nbytes = call.head.n * call.head.dtype.itemsize
        link, dense = call.comm.choice.predicted(nbytes)
        if device.is_device(call.dense):
            dense = math.inf  # the whole vector would be copied to the host and back
        scheme = sparse_ranges.choose_scheme(load, link, dense, sparse_ranges.Work())
    if scheme == "allgather":
        return sparse_schemes.allgather(call)
    if scheme == "dense":
        return sparse_schemes.dense(call)
    return sparse_schemes.split(call, reselect=scheme == "reselect")
