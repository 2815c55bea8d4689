"""The state that all hooks share."""

import functools
from abc import ABC, abstractmethod
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.futures import Future

from paropt_hpc.compress import Compressor, why_whole
from paropt_hpc.exchange import Sparse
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
        device.cupy()  # raises if kernels or CuPy are missing
    return plan
