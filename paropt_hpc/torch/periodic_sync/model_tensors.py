"""The model of one rank: which of its tensors are trained, and which are only kept equal."""

import itertools
import math
from collections.abc import Sequence

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule, FullyShardedDataParallel
from torch.distributed.tensor import DTensor, Shard
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels.device import lacks_memory
from paropt_hpc.torch import private_api
from paropt_hpc.torch.optimizers import parameters_of
from paropt_hpc.torch.periodic_sync.checks.finiteness import Finiteness
from paropt_hpc.torch.periodic_sync.checks.watchdog import ErrorHints
from paropt_hpc.torch.periodic_sync.device import transfers
from paropt_hpc.torch.periodic_sync.fragments import Extent
from paropt_hpc.torch.periodic_sync.tensor_consistency import FLOATS, checksums, digest, local

_STATISTICS = ("running_mean", "running_var", "num_batches_tracked")


class Models(nn.ModuleList):
    """Several models, each in a ``DistributedDataParallel`` over the same ranks."""


def _unwrapped(model: nn.Module) -> tuple[dist.ProcessGroup | None, nn.Module]:
    model = private_api.uncompiled(model)
    if isinstance(model, Models):
        groups, models = zip(*map(_unwrapped, model), strict=True)
        return groups[0], nn.ModuleList(models)
    if isinstance(model, DistributedDataParallel):
        return model.process_group, model.module
    return None, model


class Replica:
    """A model and its optimizers, without the wrappers of DDP and ``torch.compile``.

    `params` are the trained parameters, shared ones once. Those `outside` belong to the optimizers
    but not to the model, such as those of a loss. The ranks of `group` train as one, by DDP or, if
    `sharded`, by FSDP2.
    """

    def __init__(
        self, model: nn.Module, optimizers: Sequence[Optimizer], remedies: ErrorHints
    ) -> None:
        self.remedies = remedies
        self.group, model = _unwrapped(model)
        self.model, self.optimizers = model, optimizers
        self._sharded_layers = [layer for layer in model.modules() if isinstance(layer, FSDPModule)]
        self._reshard()
        inside = set(model.parameters())
        self.outside = [param for param in self._parameters() if param not in inside]
        self.params = [param for param in self._parameters() if param.requires_grad]
        _check_trained(model, self.params)
        self.sharded = any(isinstance(param, DTensor) for param in self.params)
        if self.sharded:
            self.group = _group_of_shards(self.params)
        self.extents = [_extent(param) for param in self.params]
        self._kinds = {param: (param.shape, param.dtype) for param in self.params}
        self._buffers: dict[str, tuple[Tensor, int]] = {}
        self.finiteness = Finiteness(model, self.params)

    def description(self) -> list[object]:
        """Return what must be equal on all ranks."""
        return [
            (tuple(param.shape), param.dtype, param in self._kinds) for param in self._parameters()
        ]

    def prepare(self, *, trains: bool = False) -> None:
        """Make the parameters ready for use; raise ConfigError if they are no longer the same."""
        self._reshard()
        present = {*self.model.parameters(), *self.outside}
        if any(
            param not in present or (param.shape, param.dtype) != kind
            for param, kind in self._kinds.items()
        ):
            raise ConfigError(
                "parameters of the model were replaced, resized or converted after PeriodicSync "
                "was created; create it after such a change"
            )
        if trains and any(
            param.requires_grad and param not in self._kinds
            for param in [*present, *parameters_of(*self.optimizers)]
        ):
            raise ConfigError(
                "the model trains parameters that were frozen or missing when PeriodicSync was "
                f"created; {self.remedies.unfrozen}"
            )

    def trained(self) -> dict[str, Tensor]:
        """Return the trained parameters under names for messages."""
        return {f"parameter {number}": param for number, param in enumerate(self.params)}

    def frozen(self) -> dict[str, Tensor]:
        """Return the other parameters; they may still change, as a moving average does."""
        return {
            name: param for name, param in self.model.named_parameters() if param not in self._kinds
        }

    def untrained(self) -> dict[str, Tensor]:
        """Return frozen parameters and buffers."""
        return self.frozen() | dict(self.model.named_buffers())

    def caches(self) -> set[str]:
        """Return the names of the buffers that are no part of the model's state."""
        return {
            f"{prefix}.{name}".removeprefix(".")
            for prefix, layer in self.model.named_modules()
            for name in private_api.non_persistent_buffers(layer)
        }

    def read_buffers(self) -> dict[str, Tensor]:
        """Return the buffers that training may read and change, such as a codebook."""
        caches = self.caches()
        return {
            name: buffer
            for name, buffer in self.model.named_buffers()
            if name not in caches
            and not name.endswith(_STATISTICS)
            and buffer.layout == torch.strided
        }

    def digest_of_buffers(self) -> int:
        """Return a digest of `read_buffers`. A constant one is only compared, on its device."""
        buffers = {name: local(buffer) for name, buffer in self.read_buffers().items()}
        differ = [_differs(one, self._buffers.get(name)) for name, one in buffers.items()]
        changed = list(itertools.compress(buffers, transfers.to_host(differ)))
        for name, number in zip(changed, checksums(map(buffers.__getitem__, changed)), strict=True):
            self._buffers[name] = buffers[name].clone(), number
        return digest([self._buffers[name][1] for name in buffers])

    def _parameters(self) -> list[Tensor]:
        return list(dict.fromkeys([*self.model.parameters(), *parameters_of(*self.optimizers)]))

    def _reshard(self) -> None:
        # After a forward pass alone FSDP2 may keep whole parameters, which would become stale.
        for layer in self._sharded_layers:
            layer.reshard()


def _differs(buffer: Tensor, known: tuple[Tensor, int] | None) -> Tensor:
    """Compare a buffer with its copy; the answer stays on its device."""
    if known is None or (known[0].shape, known[0].device) != (buffer.shape, buffer.device):
        return torch.tensor(True, device="cpu")
    if buffer.is_cpu:
        return torch.tensor(not torch.equal(known[0], buffer), device="cpu")
    return (known[0] != buffer).any()


def _check_trained(model: nn.Module, params: list[Tensor]) -> None:
    if any(isinstance(layer, FullyShardedDataParallel) for layer in model.modules()):
        raise ConfigError(
            "FullyShardedDataParallel is not supported; shard with fully_shard (FSDP2)"
        )
    if not params:
        raise ConfigError("all parameters of the model are frozen; unfreeze those to train first")
    for param in params:
        if nn.parameter.is_lazy(param) or param.is_meta:
            raise ConfigError(
                "a parameter has no values yet; load the model, or run it once, before PeriodicSync"
            )
        if param.dtype not in FLOATS:
            raise ConfigError(
                "trained parameters must be float32, bfloat16, float16 or float64, got "
                f"{param.dtype}; convert or freeze them"
            )
        if lacks_memory(own := local(param)):
            raise ConfigError(
                f"trained parameters must have memory of their own, got a {type(own).__name__} "
                "without an address; train plain tensors or the DTensors of fully_shard"
            )


def _group_of_shards(params: list[Tensor]) -> dist.ProcessGroup:
    shards = [one for one in params if isinstance(one, DTensor) and one.placements == (Shard(0),)]
    if len(shards) < len(params) or len({shard.device_mesh for shard in shards}) > 1:
        raise ConfigError(
            "a sharded model must have all trained parameters sharded by rows over one mesh of one "
            "dimension; call fully_shard on the whole model, with the mesh of its node"
        )
    return shards[0].device_mesh.get_group()


def _extent(param: Tensor) -> Extent:
    first = 0
    if isinstance(param, DTensor):  # cut as by torch.chunk
        rows = math.ceil(param.shape[0] / param.device_mesh.size())
        first = rows * param.device_mesh.get_local_rank() * math.prod(param.shape[1:])
    return Extent(param.numel(), first, local(param).numel())
