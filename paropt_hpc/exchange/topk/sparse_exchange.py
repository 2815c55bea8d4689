"""The sparse exchange: the sum over all ranks of gradients that a compressor has shrunk."""

import math
from collections.abc import Callable
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc._util.pickle_hooks import added_attributes, renamed_attributes
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.core.buffers import host_array
from paropt_hpc.comm.core.collective_base import before_sending
from paropt_hpc.comm.core.mpi4py_names import op_name
from paropt_hpc.comm.from_mpi4py import AnyCommunicator, as_communicator
from paropt_hpc.comm.rank_errors import in_step, note_earlier_message
from paropt_hpc.compress import (
    CompressConfig,
    Compressor,
    Quantize,
    RandomK,
    TopK,
    Whole,
    why_whole,
)
from paropt_hpc.compress.compressor import value_encoder
from paropt_hpc.compress.scaled_topk import ScaledTopK
from paropt_hpc.compress.topk import try_compress_pieces
from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange.exchange import Exchange, ExchangeConfig, Span
from paropt_hpc.exchange.hierarchical.layout import leaders_of, needs_hint
from paropt_hpc.exchange.quantized.fixed_format import FixedFormatMean
from paropt_hpc.exchange.reducer import ONE_NODE, Shapes, State
from paropt_hpc.exchange.sparse_sum import native, python_allreduce
from paropt_hpc.exchange.sparse_sum.python_allreduce import SCHEMES, Arguments
from paropt_hpc.exchange.sparse_sum.schemes import SparseResult, SumMemory
from paropt_hpc.exchange.state_placement import common_module
from paropt_hpc.exchange.topk.base import without_shares
from paropt_hpc.exchange.topk.density_control import TopKSettings
from paropt_hpc.exchange.topk.gpu import plain_message
from paropt_hpc.exchange.topk.reducer import TopKReducer, hint_at_nodes
from paropt_hpc.kernels import device
from paropt_hpc.kernels.array_list import Vector, on_vector
from paropt_hpc.kernels.arrays import (
    Array,
    Scratch,
    all_finite,
    clip,
    copy_to_device,
    on_gpu_of,
    to_host,
)
from paropt_hpc.kernels.memory import FLOATS, memory_of
from paropt_hpc.kernels.message import Header
from paropt_hpc.settings import PositiveFloat


def is_bounded(compressor: Compressor, scheme: str) -> bool:
    """Return whether a sparse exchange takes this scheme; raise ConfigError if it cannot."""
    fits = _is_plain(compressor)
    if scheme == "bounded" and not (fits and value_encoder(compressor).type):
        raise ConfigError(
            "the scheme 'bounded' needs a TopK with bits or values, and without momentum; pass "
            "TopK(0.04, bits=2), or leave the scheme out"
        )
    return scheme == "bounded" or (scheme == "auto" and fits and bool(vars(compressor).get("bits")))


def _is_plain(compressor: Compressor) -> bool:
    # A subclass may have replaced the selection, which the native step would ignore.
    return type(compressor) in (TopK, ScaledTopK) and not vars(compressor)["momentum"]


def fits_nodes(compressor: Compressor, scheme: str) -> bool:
    """Return whether a sparse exchange with these arguments can be hierarchical."""
    return _is_plain(compressor) and scheme in ("auto", "bounded")


def check_by_nodes(compressor: Compressor, scheme: str) -> None:
    """Raise ConfigError if it cannot."""
    if type(compressor) not in (TopK, ScaledTopK):
        raise ConfigError(
            f"hierarchical needs a TopK, got {type(compressor).__name__}; to quantize the sum of "
            "each node, use FewBits"
        )
    if not fits_nodes(compressor, scheme):
        momentum = vars(compressor)["momentum"]
        other = f"momentum={momentum}" if momentum else f"scheme={scheme!r}"
        raise ConfigError(
            f"hierarchical takes the scheme 'bounded', which excludes {other}; leave one out"
        )


class CompressorAdapter(TopKReducer):
    """Shows its residual and its counters in a caller's `TopK`, which never compresses itself.

    Between two steps, a caller may change these there, and the density, overshoot and warm-up.
    """

    def __init__(self, comm: Communicator, top_k: TopK, hierarchical: bool) -> None:
        super().__init__(comm, TopKSettings.of(top_k), hierarchical)
        self._top_k = top_k
        self._given = top_k.density, top_k.overshoot, top_k.warmup_steps

    def start(self, shapes: Shapes, dtype: np.dtype[Any], xp: Any) -> None:
        """See `Reducer`; the vector must be long enough to be compressed."""
        super().start(shapes, dtype, xp)
        self._top_k.residual = self.sender.residual

    def average(self, source: Vector, target: Vector, span: Span) -> None:
        """See `TopKReducer`."""
        top_k = self._top_k
        sender = self.sender
        given = top_k.density, top_k.overshoot, top_k.warmup_steps
        if given != self._given:
            self._given = given
            sender.settings = TopKSettings.of(top_k)
        sender.residual = top_k.residual
        sender.steps = top_k.steps
        super().average(source, target, span)
        top_k.steps = sender.steps
        top_k.nonfinite = sender.nonfinite

    @property
    def residual(self) -> Array | None:
        """See `TopKReducer`."""
        self.sender.residual = self._top_k.residual
        return super().residual

    def state_dict(self) -> State:
        """See `Reducer`."""
        self.sender.residual = self._top_k.residual
        self.sender.load_counters(self._top_k.counters())
        return super().state_dict()

    def load_state_dict(self, state: State) -> None:
        """See `Reducer`."""
        self.sender.residual = self._top_k.residual
        super().load_state_dict(state)
        self._top_k.load_counters(state["compressor"])


@renamed_attributes(
    _paropt_mean="_bounded_mean", _paropt_hints="_hints_at_nodes", _paropt_is_bounded="_is_bounded"
)
@added_attributes(_is_bounded=lambda old: is_bounded(old.compressor, old.scheme))
@added_attributes(_hierarchical=lambda old: vars(old).get("_paropt_nodes") is not None)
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
    scheme : {"auto", "allgather", "split", "reselect", "dense", "bounded"}
        How messages are summed; see `sparse_allreduce`. With `Quantize`, ``"auto"`` never sends
        more bits than it names: from 3 ranks on, the owner of a range quantizes its mean again.
        ``"bounded"`` is for `TopK` with quantized values, and what ``"auto"`` means if that has
        ``bits``. Up to four ranks gather all messages. With more, each owns a range and selects
        again from its sum, and both stages take three times the density. So values stay quantized,
        and the traffic of a rank does not grow further.
    clip_norm : float, optional
        Clip the gradient of each rank to this Euclidean norm before compression [1]_, section 3.2.
    hierarchical : bool, optional
        Let `TopK` select from the exact sum of each node, so that a link carries one message per
        node. This takes the scheme ``"bounded"``, and so no ``momentum``; without ``bits`` or
        ``values``, the values travel as bfloat16. A single node gets the exact mean. By default
        every rank counts as a node.

    References
    ----------
    .. [1] Y. Lin et al., "Deep gradient compression", ICLR 2018. Its limit is :math:`P^{-1/2}`
       times that of the sum over P ranks, which is :math:`P^{1/2}` times that of the mean.
    """

    # It takes the steps and keeps the state, if it is set.
    _bounded_mean: CompressorAdapter | None = None
    _hints_at_nodes = False
    _room: Scratch | None = None  # for a message on a GPU

    def __init__(
        self,
        comm: AnyCommunicator,
        compressor: Compressor,
        scheme: str = "auto",
        *,
        clip_norm: float | None = None,
        hierarchical: bool | None = None,
    ) -> None:
        comm = as_communicator(comm)
        super().__init__(comm)
        if clip_norm is not None and not clip_norm > 0:
            raise ConfigError(f"clip_norm must be above 0, got {clip_norm}")
        if hierarchical not in (None, False, True):
            raise ConfigError(f"hierarchical must be True, False or None, got {hierarchical!r}")
        if hierarchical:
            check_by_nodes(compressor, scheme)
            self._paropt_has_shares = len(set(leaders_of(comm))) < comm.size
        self._hierarchical = bool(hierarchical)
        may_change = type(compressor) is TopK and fits_nodes(compressor, scheme)
        self._hints_at_nodes = may_change and needs_hint(comm, hierarchical)
        self.compressor = compressor
        self.scheme = scheme
        self.clip_norm = clip_norm
        self._used: Compressor | Whole = compressor
        self._memory = SumMemory()
        self._is_bounded = self._hierarchical or is_bounded(compressor, scheme)
        self._quantized = None
        if isinstance(compressor, Quantize) and scheme == "auto":
            self._quantized = FixedFormatMean(comm, compressor)

    @whole_numbers
    def start(self, n: int, dtype: np.dtype[Any], xp: Any = np) -> None:
        """Allocate buffers for `n` entries, and clear the residual; by nodes it is collective."""
        if self._paropt_has_shares and not self._why_whole(n):
            xp = common_module(self.comm, xp)
        super().start(n, dtype, xp)
        self.sent_whole = self._why_whole(n)
        self._used = Whole(self.compressor) if self.sent_whole else self.compressor
        self.density = 1.0 if self.sent_whole else self.compressor.density
        self._memory, self._bounded_mean = SumMemory(), None
        self._room = None
        if self._is_bounded:  # which takes float64, unlike the compressor's own messages
            self._used.start(0, np.dtype(np.float32), xp)
        else:
            self._used.start(n, dtype, xp)
        if not self.sent_whole:
            self._bounded_mean = self._new_mean(n, dtype, xp)
        if self._hints_at_nodes and not self.sent_whole:
            hint_at_nodes(self.comm, n, dtype, self.density, getattr(self._used, "bits", None))

    def _new_mean(self, n: int, dtype: np.dtype[Any], xp: Any) -> CompressorAdapter | None:
        if not (self._is_bounded and isinstance(self.compressor, TopK)):
            return None
        mean = CompressorAdapter(self.comm, self.compressor, self._hierarchical)
        shapes = self.shapes if sum(map(math.prod, self.shapes)) == n else [(n,)]
        mean.start({str(number): shape for number, shape in enumerate(shapes)}, dtype, xp)
        return mean

    def _why_whole(self, n: int) -> str:
        is_alone = self._hierarchical and self.comm.shape.nodes == 1
        return why_whole(n, self.comm.size) or is_alone * ONE_NODE

    @property
    def residual(self) -> Array | None:
        """The residual of this rank, not a copy; None if it is empty, or part of the node's."""
        if self._bounded_mean is not None:
            return self._bounded_mean.residual
        return self._used.residual if self._used.residual.size else None

    @in_step
    @on_gpu_of("gradient")
    def finish(self, gradient: Array, *, check: bool = False) -> bool:
        """Compress, sum over the ranks and divide; collective. See `Exchange.finish`."""
        # Before the gradient is added to the residual: subtracting it again would not be exact.
        if check:
            self.comm.allreduce(finite := np.array([all_finite(gradient)], np.float32), "min")
            if not finite[0]:
                return False
        try:
            self._average(gradient)
        except Exception as error:
            if check:
                note_earlier_message(self.comm, error)
            raise
        return True

    def _average(self, gradient: Array) -> None:
        if self.clip_norm is not None:
            with before_sending:
                clip(gradient, self.clip_norm)
        if isinstance(self._used, RandomK | Whole) and self._used.summable:
            with before_sending, self.span("compress"):
                values = self._used.take(gradient)
            self.comm.allreduce(values, "mean")
            self._used.put(values, gradient)
        elif self._quantized is not None and self.comm.size > 2:
            self._quantized.average(gradient)
        else:
            self._sum_messages(gradient, gradient)

    def _sum_messages(self, gradient: Array, out: Array) -> None:
        if self._bounded_mean is not None:
            on_host = self._paropt_has_shares and not device.is_device(self._used.residual)
            if on_host and device.is_device(out):  # some ranks have no GPU
                self._bounded_mean.average(vector := to_host(gradient), vector, self.span)
                copy_to_device(vector, out)
            else:
                self._bounded_mean.average(gradient, out, self.span)
            return
        with before_sending, self.span("compress"):
            message, head = self._compress(gradient)
        scheme = self.scheme if self._quantized is None else "allgather"
        # Divide after the sum, so that the bits do not depend on the scheme.
        after = 1 / self.comm.size
        result = _reduce(self.comm, (message, out, scheme, "sum", None, after), self._memory, head)
        if result.scheme == "reselect":
            self.compressor.add_to_residual(result.dropped_indices, result.dropped_values)

    def _compress(self, gradient: Array) -> tuple[Array, Header | None]:
        """Return the message, and its header if reading that would cost a wait for the GPU."""
        top_k, residual = self.compressor, self.compressor.residual
        is_exact = self.scheme in ("auto", "allgather")  # zeros would change what others drop
        if type(top_k) is not TopK or not (is_exact and device.is_device(residual)):
            return top_k.compress(gradient), None
        if top_k.momentum or top_k.overshoot != 1 or value_encoder(top_k).type:
            return top_k.compress(gradient), None
        memory_of(residual).check_array("gradient", gradient, FLOATS, length=residual.size)
        memory_of(residual).check_array("residual", residual, (device.view(gradient).dtype,))
        self._room = self._room or Scratch()
        return plain_message(top_k, gradient, self._room)

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the compressor and, for `reselect`, the ranges of the ranks."""
        if self._bounded_mean is not None:
            return self._bounded_mean.state_dict()
        state = {"compressor": self._used.state_dict()}
        kept = self.scheme == "reselect" and self._memory.bounds is not None
        return state | ({"bounds": self._memory.bounds} if kept else {})

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a saved state."""
        if self._bounded_mean is not None:
            self._bounded_mean.load_state_dict(state)
            return
        self._used.load_state_dict(without_shares(state)["compressor"])
        bounds = state.get("bounds")
        # With another number of ranks the ranges are computed again.
        fits = bounds is not None and bounds.size == self.comm.size + 1
        self._memory.bounds = to_host(bounds) if fits else None

    def average_into(self, source: Vector, target: Vector) -> None:
        """Write the mean of `source` to `target`, which may be the same; collective."""
        mean, top_k = self._bounded_mean, self._used
        if self.sent_whole or self.clip_norm is not None or type(top_k.residual) is not np.ndarray:
            on_vector(self.finish, source, target)
        elif mean is not None:
            mean.average(source, target, self.span)
        elif (
            self.scheme == "auto"
            and isinstance(top_k, TopK)
            and native.is_available(self.comm)
            and (message := try_compress_pieces(top_k, source)) is not None
        ):
            native.mean_into(self.comm, message, target, self._memory)
        else:
            on_vector(self.finish, source, target)

    def peak_finder(self) -> Callable[[], float] | None:
        """Return a collective function that bounds the magnitudes of the last mean on the host."""
        return None if self.sent_whole else native.last_bound(self.comm)


class SparseConfig(ExchangeConfig):
    """Compressed gradients are sent; the table `[compress]` selects the compression."""

    name: Literal["sparse"] = "sparse"
    # how compressed gradients are summed; with `compress.bits`, `auto` means `bounded`
    scheme: Literal["auto", "allgather", "split", "reselect", "dense", "bounded"] = "auto"
    # largest norm of one rank's gradient, divided by the square root of the number of ranks
    clip_norm: PositiveFloat | None = None
    # Top-k selects from the exact sum of each node, so that a link carries one message per node
    hierarchical: bool | None = None

    compresses = True

    def check(self, compress: CompressConfig) -> None:
        """Raise ValueError if this exchange does not support the settings in ``[compress]``."""
        super().check(compress)
        if compress.method == "scaled-topk":
            if self.scheme not in ("auto", "bounded"):
                raise ValueError(
                    "compress.method = 'scaled-topk' needs exchange.scheme = 'bounded', got "
                    f"{self.scheme!r}; leave the scheme out"
                )
            return
        is_quantized = compress.get("bits") or compress.get("values", "full") != "full"
        fits = compress.method == "topk" and not compress.get("momentum_correction")
        if self.scheme == "bounded" and not (fits and (is_quantized or self.hierarchical)):
            raise ValueError(
                "exchange.scheme = 'bounded' needs compress.method = 'topk' with compress.bits, "
                "and no momentum correction; set these, or leave the scheme out"
            )
        if self.hierarchical and compress.method != "topk":
            raise ValueError(
                f"exchange.hierarchical needs compress.method = 'topk', got {compress.method!r}; "
                "to quantize the sum of each node, set exchange.name = 'few-bits'"
            )
        if self.hierarchical and not (fits and self.scheme in ("auto", "bounded")):
            other = f"exchange.scheme = {self.scheme!r}" if fits else "compress.momentum_correction"
            raise ValueError(
                f"exchange.hierarchical takes the scheme 'bounded', which excludes {other}; leave "
                "one out"
            )

    def build(self, comm: Communicator, compressor: Compressor | None) -> Sparse:
        """Return the exchange."""
        assert compressor is not None  # `check` guarantees it
        clip_norm = None if self.clip_norm is None else self.clip_norm * math.sqrt(comm.size)
        by_nodes = self.hierarchical
        if by_nodes is None and isinstance(compressor, ScaledTopK):
            by_nodes = True
        return Sparse(comm, compressor, self.scheme, clip_norm=clip_norm, hierarchical=by_nodes)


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
    same `scheme`, `op` and `keep`. All ranks get bitwise identical results. Short messages take
    one round of communication.

    Parameters
    ----------
    comm : Communicator
        The ranks whose vectors are summed.
    message : ndarray, shape (m,), uint8
        A message from :func:`paropt_hpc.kernels.message.encode`; the number of entries may differ
        between ranks and be 0.
    dense_out : array of n entries, float32 or float64, contiguous, aligned, writable
        Overwritten with the result; has the length and the dtype of the message. If it is on a GPU,
        `message` and the arrays of all other ranks must be too.
    scheme : {"auto", "allgather", "split", "reselect", "dense"}
        ``"auto"`` selects the exact scheme with the least predicted time, see
        :func:`paropt_hpc.exchange.sparse_sum.ranges.choose_scheme`. ``"dense"`` is an all-reduce of
        the decoded vector. See :mod:`paropt_hpc.exchange.sparse_sum.schemes` for the others.
    op : {"sum", "mean"}
        The mean is the sum times the rounded value of 1/P.
    keep : int, optional
        For ``"reselect"``: number of entries k that the result keeps, k/P of each range. Default:
        the number of entries in the longest message.
    memory : SumMemory, optional
        What one call learns for the next. Pass the same object, on all ranks, in all calls for
        vectors of one length and kind. Default: a new one.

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
    return _reduce(as_communicator(comm), (message, dense_out, scheme, op, keep, 1.0), memory)


def _reduce(
    comm: Communicator,
    arguments: tuple[Any, ...],
    memory: SumMemory | None,
    head: Header | None = None,
) -> SparseResult:
    """Run the native code or the reference; `arguments` has the fields of `Arguments`."""
    if result := native.try_unchecked(comm, arguments, memory):
        return result
    checked = _checked(*arguments)
    seen = python_allreduce.preview(comm, checked, head)
    if native.can_run(comm, checked):
        return native.run(comm, checked, memory or SumMemory())
    return python_allreduce.run(comm, checked, memory or SumMemory(), seen)


def _checked(
    message: Any, dense: Any, scheme: str, op: Any, keep: int | None, after: float
) -> Arguments:
    if scheme not in SCHEMES:
        raise ValueError(f"scheme must be one of {', '.join(SCHEMES)}, got {scheme!r}")
    if (op := op_name(op, dense)) not in ("sum", "mean"):
        raise ValueError(f"op must be sum or mean, got {op!r}")
    if not device.is_device(dense):
        message, dense = host_array(message, "message"), host_array(dense, "dense_out")
        if not dense.flags.c_contiguous:
            raise ValueError(
                f"dense_out must be contiguous in C order, got the strides {dense.strides}; pass "
                "numpy.ascontiguousarray(...) and keep that array"
            )
        dense = np.asarray(dense).reshape(-1)
    elif len((view := device.view(dense)).shape) != 1:
        if not view.contiguous:
            raise ValueError(
                "dense_out must be contiguous in C order, got a strided array; pass a copy and "
                "keep it"
            )
        dense = dense.reshape(view.size) if hasattr(dense, "reshape") else device.vector(dense)
    memory = memory_of(dense)
    memory.check_array("message", message, (np.dtype(np.uint8),))
    n = memory.check_array("dense_out", dense, FLOATS, writable=True).size
    memory.check_separate("message", message, "dense_out", dense)
    if keep is not None and not 0 <= keep <= n:
        raise ValueError(f"keep must be in [0, {n}], got {keep}")
    return Arguments(message, dense, scheme, op, None if keep is None else int(keep), after)
