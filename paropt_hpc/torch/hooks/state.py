"""The hooks for Top-k and for quantisation, and their states."""

import functools
import logging
from abc import ABC, abstractmethod
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.futures import Future

from paropt_hpc.compress import Compressor, Quantize, TopK, why_whole
from paropt_hpc.exchange import Sparse
from paropt_hpc.exchange.hierarchical.layout import is_new, needs_hint
from paropt_hpc.kernels import device
from paropt_hpc.torch.connection import Connection, connect, start_mpi_for_hooks
from paropt_hpc.torch.hooks import saved_state
from paropt_hpc.torch.hooks.backward import Backward
from paropt_hpc.torch.hooks.parameter_groups import Part, Plan, find_model, wrapper_in
from paropt_hpc.torch.hooks.saved_state import Residuals
from paropt_hpc.torch.private_api import GradBucket


class CompressionState(ABC):
    """The state of a communication hook; each model needs its own.

    It can be saved with ``torch.distributed.checkpoint``, like the model. Each rank saves its own
    residuals, so a run resumes exactly only on the same number of ranks. On GPUs all ranks must
    make their state, since that may start MPI.

    Parameters
    ----------
    group : torch.distributed.ProcessGroup, optional
        The ranks that train together, of any backend. Default: those of `model`, else all ranks.
    model : torch.nn.Module, optional
        The ``DistributedDataParallel``. Default: the one with which this state is registered, found
        among all objects of the process. The module inside it will do if DDP has default settings.
    scaler : torch.amp.GradScaler, optional
        With it the residuals follow the loss scale. Without it, what they hold counts double after
        the scale is halved. A step with an overflow stays out of them in either case.
        That takes a backup, and up to 8 bytes per parameter in all.
    """

    def __init__(
        self,
        group: dist.ProcessGroup | None = None,
        *,
        model: nn.Module | None = None,
        scaler: torch.GradScaler | None = None,
    ) -> None:
        self._group, self._scaler = group, scaler
        self._plan = None if model is None else _plan_of(model)
        if group is None and model is not None and (ddp := wrapper_in(model)) is not None:
            self._group = ddp.process_group
        self._residuals = Residuals({}, {})
        self._backward: Backward | None = None
        start_mpi_for_hooks(self._group)

    @abstractmethod
    def make_compressor(self, rank: int) -> Compressor:
        """Return a new compressor for a bucket of this rank."""

    def reduce(self, bucket: GradBucket) -> Future[Tensor]:
        """Replace the gradients of a bucket by the mean of the compressed ones; collective."""
        if self._backward is None or bucket.index() <= self._backward.index:
            self._update()
            self._backward = Backward(self._planned(), self._connection.sequence, self._part_for)
        return self._backward.reduce(bucket)

    def state_dict(self) -> dict[str, Any]:
        """Return the residuals of this rank by parameter name, no copies, and the step counters."""
        plan, fresh = self._planned(), self.make_compressor(0)
        if self._backward is not None:
            self._update()
        rank, counters = dist.get_rank(self._group), self._residuals.counters
        counts = saved_state.has_counters(plan, rank)
        if counts is None:
            whole = why_whole(max(map(plan.entries, plan.parts)), dist.get_world_size(self._group))
            counts = bool(counters) or (self._depends_on_step() and not whole)
        own = saved_state.tensors(self._residuals, plan, momentum=getattr(fresh, "momentum", 0) > 0)
        return {"counters": fresh.counters() | counters if counts else {}, f"rank{rank}": own}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a saved state; the next step continues from it."""
        source = f"the state of {type(self).__name__}"
        residuals = saved_state.read(state, dist.get_rank(self._group), source)
        if self._plan is not None:
            saved_state.check(residuals, self._plan)
        self._residuals, self._backward = residuals, None

    def _depends_on_step(self) -> bool:
        """Return whether the messages of the compressor depend on its counters."""
        return True

    @functools.cached_property
    def _connection(self) -> Connection:
        return connect(self._group)

    def _planned(self) -> Plan:
        if self._plan is None:
            self._plan = _plan_of(find_model(self))
            saved_state.check(self._residuals, self._plan)
        return self._plan

    def _update(self) -> None:
        self._residuals.update(1.0 if self._scaler is None else self._scaler.get_scale())

    def _part_for(self, gradients: dict[str, Tensor]) -> Part:
        comm = self._connection.comm
        return self._residuals.part_for(
            gradients, lambda: Sparse(comm, self.make_compressor(comm.rank), hierarchical=False)
        )


def _plan_of(model: nn.Module) -> Plan:
    plan = Plan(model)
    if any(param.is_cuda for param in plan.trained.values()):
        device.required()
    return plan


class TopKState(CompressionState):
    """Send only the largest entries of each bucket.

    Parameters
    ----------
    density : float
        Fraction of the entries to send, in (0, 1].
    group, model, scaler : optional
        See `CompressionState`.
    **options
        See :class:`paropt_hpc.compress.TopK`. Start with ``density=0.04, bits=2``.
    """

    def __init__(
        self,
        density: float = 0.01,
        group: dist.ProcessGroup | None = None,
        *,
        model: nn.Module | None = None,
        scaler: torch.GradScaler | None = None,
        **options: Any,
    ) -> None:
        super().__init__(group, model=model, scaler=scaler)
        self.density = density
        self.options = options
        self.make_compressor(0)  # raises at once if an option is wrong

    def make_compressor(self, rank: int) -> TopK:
        """Return a new compressor for a bucket of this rank."""
        options: dict[str, Any] = {"seed": rank} | self.options
        return TopK(self.density, **options)

    def _part_for(self, gradients: dict[str, torch.Tensor]) -> Part:
        if needs_hint(comm := self._connection.comm, None) and is_new(comm, "topk_hook"):
            logging.getLogger(__name__).warning(
                "paropt: topk_hook sends a message for each of %d ranks, though they share the "
                "links of %d nodes; for one message per node, use compress_gradients, or "
                "Averager(comm, method='topk').gradients(model) without DDP",
                *(comm.size, comm.shape.nodes),
            )
        return super()._part_for(gradients)

    def _depends_on_step(self) -> bool:
        return any(map(self.options.get, ("bits", "warmup_steps"))) or (
            self.options.get("values") == "qsgd4"
        )


class QuantizeState(CompressionState):
    """Send all entries, in fewer bits.

    Parameters
    ----------
    values : {"float16", "bfloat16", "int8", "qsgd4", "sign", "two_bit"}
        The format of the sent entries; see :class:`paropt_hpc.compress.Quantize`.
    group, model, scaler : optional
        See `CompressionState`.
    """

    def __init__(
        self,
        values: str = "int8",
        group: dist.ProcessGroup | None = None,
        *,
        model: nn.Module | None = None,
        scaler: torch.GradScaler | None = None,
    ) -> None:
        super().__init__(group, model=model, scaler=scaler)
        self.values = values
        self.make_compressor(0)

    def make_compressor(self, rank: int) -> Quantize:
        """Return a new compressor for a bucket of this rank."""
        return Quantize(self.values, seed=rank)

    def _depends_on_step(self) -> bool:
        return self.values == "qsgd4"


def topk_hook(state: TopKState, bucket: GradBucket) -> Future[torch.Tensor]:
    """Average the gradients of all ranks, each of which sends only its largest entries."""
    return state.reduce(bucket)


def quantize_hook(state: QuantizeState, bucket: GradBucket) -> Future[torch.Tensor]:
    """Average the gradients of all ranks, sent in fewer bits."""
    return state.reduce(bucket)
