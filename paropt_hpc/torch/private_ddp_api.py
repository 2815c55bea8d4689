"""The private names of DDP and FSDP2 that `compress_gradients` uses; review with `private_api`."""

import contextlib
import copy
import dataclasses
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch.distributed as dist
from torch import Tensor, nn

from paropt_hpc.errors import ConfigError

_DEFAULT_BUCKET_BYTES = 25 << 20
_made_for: dict[frozenset[int], int] = {}  # the number of local groups, by their ranks

# ---- DistributedDataParallel ----------------------------------------------------------------


def dense_parameters(ddp: Any) -> list[Tensor]:
    """Return the parameters that DDP averages, but sparse ones; raise if it cannot take a hook."""
    facts = ddp._get_ddp_logging_data()
    if hook := facts.get("comm_hook"):
        raise ConfigError(
            f"the model has the communication hook {hook} already, and DDP takes only one; "
            "leave that out, and call compress_gradients once"
        )
    if getattr(ddp, "_use_python_reducer", False):
        raise ConfigError(
            "compress_gradients needs DDP's buckets; leave torch._dynamo.config.optimize_ddp at "
            'its default, not "python_reducer"'
        )
    params, sparse = ddp._build_params_for_reducer()
    then = facts["num_parameter_tensors"], facts["total_parameter_size_bytes"]
    if then != (len(params), sum(one.nbytes for one in params)):
        raise ConfigError(
            "parameters were frozen, added or converted after DistributedDataParallel was made; "
            "call compress_gradients right after it"
        )
    return [one for one, is_sparse in zip(params, sparse, strict=True) if not is_sparse]


def check_join(ddp: Any) -> None:
    """Raise ConfigError if DDP would divide by the remaining ranks; no hook learns how many."""
    if not getattr(ddp, "_divide_by_initial_world_size", True):
        raise ConfigError(
            "compress_gradients divides by the number of all ranks, got "
            "join(divide_by_initial_world_size=False); leave that option out"
        )


def broadcast_buffers(ddp: Any) -> tuple[dict[str, int], str]:
    """Return the bytes of each buffer that DDP broadcasts in every step, and the option for it."""
    option = "forward_sync_buffers" if hasattr(ddp, "forward_sync_buffers") else "broadcast_buffers"
    sent = getattr(ddp, option) and not hasattr(ddp, "buffer_hook")
    return {name: one.nbytes for name, one in ddp.named_module_buffers.items() if sent}, option


def has_default_buckets(ddp: Any) -> bool:
    """Return whether the script has left the size of the buckets to DDP."""
    listed = getattr(ddp, "bucket_bytes_cap_list", None)
    return ddp.bucket_bytes_cap == _DEFAULT_BUCKET_BYTES and not listed


def use_smaller_buckets(ddp: Any, nbytes: int, graph_bytes: int) -> int | None:
    """Give DDP buckets of this size, unless the script has chosen one, and let it skip none.

    DDP has no setter for either, so it gets a new reducer, as it does when it is unpickled.
    ``torch.compile`` then splits its graph every `graph_bytes`. Returns the size if it has changed.
    """
    resizes = has_default_buckets(ddp) and nbytes < _DEFAULT_BUCKET_BYTES
    if not (resizes or ddp.skip_all_reduce_unused_params):
        return None
    ddp.skip_all_reduce_unused_params = False  # a part would wait for ever for a skipped bucket
    if resizes:
        ddp.bucket_bytes_cap, ddp.bucket_bytes_cap_default = nbytes, False
        if hasattr(ddp, "_bucket_config"):
            caps = {"bucket_bytes_cap": nbytes, "first_bucket_bytes_cap": nbytes}
            ddp._bucket_config = dataclasses.replace(ddp._bucket_config, **caps)
    params, sparse = ddp._build_params_for_reducer()
    ddp._remove_autograd_hooks()
    ddp.logger = ddp.reducer = None  # frees the old buckets first
    names = ddp._build_debug_param_to_name_mapping(params)
    ddp._ddp_init_helper(params, sparse, names, ddp.static_graph)
    ddp._has_rebuilt_buckets = False
    if getattr(ddp, "_require_manual_backward_finalization", False):
        ddp.require_manual_backward_finalization = True
    if ddp.static_graph:
        ddp.static_graph = False
        ddp._set_static_graph()
    if resizes:  # torch.compile splits its graph by this size, and takes no smaller one
        ddp.bucket_bytes_cap = min(max(graph_bytes, 1 << 20), _DEFAULT_BUCKET_BYTES)
    return nbytes if resizes else None


def other_wrapper(model: nn.Module) -> str | None:
    """Return "FSDP1" or "replicate" if one of them averages the gradients of the model."""
    for module in model.modules():
        for kind in type(module).__mro__:
            if kind.__name__ == "FullyShardedDataParallel":
                return "FSDP1"
            if kind.__module__ == "torch.distributed._composable.replicate":
                return "replicate"
    return None


@contextlib.contextmanager
def without_splitting() -> Iterator[None]:
    """Let `new_group` connect the members alone.

    After ``init_process_group(device_id=...)`` it would split the world's NCCL communicator, which
    waits for all ranks of the job.
    """
    world: Any = dist.group.WORLD
    device, world.bound_device_id = world.bound_device_id, None
    try:
        yield
    finally:
        world.bound_device_id = device


@contextlib.contextmanager
def uncounted(ranks: list[int]) -> Iterator[None]:
    """Let only these ranks make a group, without a change to the number that names later ones."""
    # PyTorch 2.16 counts it on its members alone, and the next group of all ranks would not meet.
    world, members = dist.distributed_c10d._world, frozenset(ranks)
    _made_for[members] = _made_for.get(members, 0) + 1
    count, world.group_count = world.group_count, -_made_for[members]  # for a name of its own
    try:
        yield
    finally:
        world.group_count = count


# ---- FSDP2 ----------------------------------------------------------------------------------


def fsdp_parameter_groups(model: nn.Module) -> dict[str, Any]:
    """Return the groups of parameters that are sharded together, each once, by a lasting name."""
    found: dict[int, tuple[str, Any]] = {}
    for name, module in model.named_modules():
        if hasattr(module, "_get_fsdp_state"):
            state = module._get_fsdp_state()
            groups = getattr(state, "_fsdp_param_groups", None)
            for number, group in enumerate([state._fsdp_param_group] if groups is None else groups):
                if group is not None:
                    found.setdefault(id(group), (f"{name} {number}", group))
    return dict(found.values())


def replicas_of(parameters: Any) -> dist.ProcessGroup | None:
    """Return the ranks that hold the same shards; None without hybrid sharding."""
    return getattr(parameters.mesh_info, "replicate_process_group", None)


class Shard(NamedTuple):
    """The shard that this rank has of one parameter."""

    entries: int  # in the vector that the hook gets, with FSDP2's padding
    owner: Any  # FSDP2's object for the parameter

    @property
    def parameter(self) -> Any:
        """The DTensor; ``load_state_dict(assign=True)`` replaces it."""
        return self.owner.sharded_param


def shards_of(parameters: Any) -> list[Shard]:
    """Return the shards of a group, in their order in the vector of gradients."""
    return [Shard(one.padded_sharded_param_size.numel(), one) for one in parameters.fsdp_params]


def before_reducing(parameters: Any, note: Callable[[list[bool]], None]) -> None:
    """Call `note` before each reduction, with whether each parameter takes part in it.

    FSDP2 leaves those without a gradient out of the vector, and does not tell the hook which.
    """
    post_backward = parameters.post_backward

    def takes_part(one: Any) -> bool:
        if not hasattr(one, "_unsharded_param"):
            return False
        if one.unsharded_accumulated_grad is not None or one._unsharded_param.grad is not None:
            return True
        as_zeros = getattr(parameters, "reduce_scatter_unused_params", False)
        return bool(as_zeros and one._unsharded_param.requires_grad)

    def noted(*unused: Any) -> None:
        note([takes_part(one) for one in parameters.fsdp_params])
        post_backward(*unused)

    parameters.post_backward = noted


def has_all_reduce_hook(parameters: Any) -> bool:
    """Return whether a hook follows the all-reduce."""
    return parameters._all_reduce_hook is not None


def replace_all_reduce(
    parameters: Any, alone: dist.ProcessGroup, hook: Callable[[Tensor], None]
) -> None:
    """Let the all-reduce between replicas run in a group of one rank, and a hook after it."""
    parameters.mesh_info = copy.copy(parameters.mesh_info)
    parameters.mesh_info.replicate_process_group = alone
    parameters._all_reduce_hook = hook


def sums_replicas(parameters: Any) -> bool:
    """Return whether the script divides by a factor of its own, and so expects a sum."""
    return parameters.gradient_divide_factor is not None
