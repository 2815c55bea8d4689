"""Gradient compression for DDP, as communication hooks.

.. code-block:: python

    model = DistributedDataParallel(model)
    model.register_comm_hook(TopKState(density=0.01), topk_hook)

Entries that are not sent stay in a residual, which is added to the next gradient. Residuals are
stored by parameter name, because DDP changes its buckets after the first step.
"""

import gc
from abc import ABC, abstractmethod
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.compress import Compressor, Quantize, TopK, why_whole
from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange import Sparse
from paropt_hpc.kernels import device
from paropt_hpc.runs.formats import Format
from paropt_hpc.torch.process_group import ParoptProcessGroup, paropt_group

__all__ = ["CompressionState", "QuantizeState", "TopKState", "quantize_hook", "topk_hook"]

# Version 1 has no key for its version: `torch.distributed.checkpoint` demands every key of a new
# state from the checkpoint, so that one more would lock out those that exist.
_FORMAT = Format("hook state")


class _Place(NamedTuple):
    """The part of a bucket's residual that belongs to one parameter."""

    compressor: Compressor
    part: slice


class CompressionState(ABC):
    """The state of a communication hook; each model needs its own.

    It can be saved with ``torch.distributed.checkpoint``, like the model. Each rank saves its own
    residuals, so a run resumes exactly only on the same number of ranks.

    Parameters
    ----------
    group : torch.distributed.ProcessGroup, optional
        The ranks that train together. Default: all ranks. If it has another backend, a group of the
        backend paropt is created for the same ranks.
    """

    def __init__(self, group: dist.ProcessGroup | None = None) -> None:
        self._group = group
        self._names: dict[torch.Tensor, str] = {}
        self._exchanges: dict[tuple[int, ...], Sparse] = {}  # by the ids of a bucket's parameters
        self._places: dict[str, _Place] = {}
        self._loaded: dict[str, torch.Tensor] = {}
        self._counters: dict[str, int] = {}

    @abstractmethod
    def make_compressor(self, rank: int) -> Compressor:
        """Return a new compressor for a bucket of this rank."""

    def reduce(self, bucket: dist.GradBucket) -> Future[torch.Tensor]:
        """Replace the gradients of a bucket by the mean of the compressed ones; collective."""
        ranks, buffer = self._ranks(), bucket.buffer()
        key = tuple(map(id, bucket.parameters()))
        if key not in self._exchanges:
            self._exchanges[key] = self._open(bucket, ranks)
        exchange, stream = self._exchanges[key], _stream_of(buffer)

        def call() -> None:
            with stream:
                exchange.finish(_array(buffer))

        if buffer.is_cpu:
            return ranks.sequence.start(call, buffer).get_future()
        ranks.sequence.run(call)
        future = Future(devices=[buffer.device])
        future.set_result(buffer)
        return future

    def state_dict(self) -> dict[str, Any]:
        """Return the residuals of this rank by parameter name, no copies, and the step counters."""
        residuals = {}
        for param, name in self._parameters().items():
            residual = self._residual(name)
            zeros = torch.zeros_like(param, requires_grad=False)
            residuals[name] = zeros if residual is None else residual.view(param.shape)
        return {"counters": self._count(), f"rank{self._ranks().rank()}": residuals}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a saved state; the next step continues from it."""
        state = _FORMAT.read(state, f"the state of {type(self).__name__}")
        self._exchanges.clear()
        self._places.clear()
        self._counters = dict(state["counters"])
        residuals = state[f"rank{self._ranks().rank()}"]
        self._loaded = {name: residual.flatten() for name, residual in residuals.items()}

    def _open(self, bucket: dist.GradBucket, ranks: ParoptProcessGroup) -> Sparse:
        """Create the exchange of a new bucket, and move the residuals of its parameters into it."""
        buffer, compressor = bucket.buffer(), self.make_compressor(ranks.rank())
        exchange = Sparse(ranks.comm, compressor)
        before = self._places.get(self._parameters()[bucket.parameters()[0]])
        counters = self._counters if before is None else before.compressor.counters()
        with _stream_of(buffer):
            array = _array(buffer)
            exchange.start(array.size, array.dtype, device.array_module(array))
        if counters:
            compressor.load_counters(counters)
        kept = buffer if exchange.sent_whole else torch.as_tensor(compressor.residual)
        for param, gradient in zip(bucket.parameters(), bucket.gradients(), strict=True):
            name = self._parameters()[param]
            begin = (gradient.data_ptr() - buffer.data_ptr()) // buffer.element_size()
            part = slice(begin, begin + param.numel())
            if (residual := self._residual(name)) is not None:
                kept[part] += residual
            self._loaded.pop(name, None)
            self._places.pop(name, None)
            if not exchange.sent_whole:
                self._places[name] = _Place(compressor, part)
        return exchange

    def _residual(self, name: str) -> torch.Tensor | None:
        """Return the residual of a parameter; None if it has none."""
        place = self._places.get(name)
        if place is None:
            return self._loaded.get(name)
        return torch.as_tensor(place.compressor.residual)[place.part]

    def _count(self) -> dict[str, int]:
        """Return the step counters of the compressors, which are all equal between two steps."""
        place = next(iter(self._places.values()), None)
        if place is not None:
            return place.compressor.counters()
        largest = max(param.numel() for param in self._parameters())
        if self._counters or why_whole(largest, self._ranks().size()):
            return self._counters
        # `torch.distributed.checkpoint` loads only the keys that a new state already has.
        return self.make_compressor(0).counters()

    def _ranks(self) -> ParoptProcessGroup:
        self._group = group = paropt_group(self._group)
        return group

    def _parameters(self) -> dict[torch.Tensor, str]:
        """Return the names of the model's parameters."""
        if not self._names:
            # A hook gets parameters without names. So find the model that this state belongs to.
            models = (one for one in gc.get_objects() if type(one) is DistributedDataParallel)
            owner = next((m for m in models if any(s is self for _, s in m._comm_hooks)), None)
            if owner is None:
                raise ConfigError(
                    "no model uses this state yet; call model.register_comm_hook first"
                )
            named = owner.module.named_parameters()
            self._names = {param: name for name, param in named if param.requires_grad}
        return self._names


class TopKState(CompressionState):
    """Send only the largest entries of each bucket.

    Parameters
    ----------
    density : float
        Share of the entries to send, in (0, 1].
    group : torch.distributed.ProcessGroup, optional
        See `CompressionState`.
    **options
        See :class:`paropt_hpc.compress.TopK`.
    """

    def __init__(
        self, density: float = 0.01, group: dist.ProcessGroup | None = None, **options: Any
    ) -> None:
        super().__init__(group)
        self.density = density
        self.options = options
        self.make_compressor(0)  # raises at once if an option is wrong

    def make_compressor(self, rank: int) -> TopK:
        """Return a new compressor for a bucket of this rank."""
        options: dict[str, Any] = {"seed": rank} | self.options
        return TopK(self.density, **options)


class QuantizeState(CompressionState):
    """Send all entries, in fewer bits.

    Parameters
    ----------
    values : {"float16", "bfloat16", "int8", "qsgd4", "sign", "two_bit"}
        The format of the sent entries; see :class:`paropt_hpc.compress.Quantize`.
    group : torch.distributed.ProcessGroup, optional
        See `CompressionState`.
    """

    def __init__(self, values: str = "int8", group: dist.ProcessGroup | None = None) -> None:
        super().__init__(group)
        self.values = values
        self.make_compressor(0)

    def make_compressor(self, rank: int) -> Quantize:
        """Return a new compressor for a bucket of this rank."""
        return Quantize(self.values, seed=rank)


def topk_hook(state: TopKState, bucket: dist.GradBucket) -> Future[torch.Tensor]:
    """Average the gradients of all ranks, each of which sends only its largest entries."""
    return state.reduce(bucket)


def quantize_hook(state: QuantizeState, bucket: dist.GradBucket) -> Future[torch.Tensor]:
    """Average the gradients of all ranks, sent in fewer bits."""
    return state.reduce(bucket)


def _array(buffer: torch.Tensor) -> Any:
    """View a bucket as an array of NumPy or, on a GPU, of CuPy."""
    return buffer.numpy() if buffer.is_cpu else device.cupy().asarray(buffer)


def _stream_of(buffer: torch.Tensor) -> AbstractContextManager[Any]:
    """Let the kernels run on torch's current stream, after the work that fills the bucket."""
    if buffer.is_cpu:
        return nullcontext()
    stream = torch.cuda.current_stream(buffer.device)
    context: AbstractContextManager[Any] = device.cupy().cuda.ExternalStream(stream.cuda_stream)
    return context
