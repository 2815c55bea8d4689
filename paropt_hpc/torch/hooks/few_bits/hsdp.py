"""The replicas of FSDP2 (hybrid sharding) average their shards in few bits.

FSDP2 reduce-scatters the gradients of a module inside a replica, all-reduces the shard between the
replicas, and then calls a hook. Here the all-reduce gets a group of one rank, and the hook
averages. It runs on FSDP2's own stream, beside the backward pass; on CPUs FSDP2 waits for it.
"""

import functools
import time
from typing import Any

import torch.distributed as dist
from torch import Tensor, nn

from paropt_hpc.compress import why_whole
from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange.few_bits_cost import WHOLE
from paropt_hpc.torch import _private_ddp
from paropt_hpc.torch._private import timeout_of
from paropt_hpc.torch.hooks.few_bits.ddp import DTYPES
from paropt_hpc.torch.hooks.few_bits.state import GradientCompression


def sharded_modules(model: nn.Module) -> dict[str, Any]:
    """Return FSDP2's groups of parameters by the name of their module."""
    return _private_ddp.fsdp_parameter_groups(model)


def attach(sharded: dict[str, Any], bits: Any) -> GradientCompression:
    """Replace the all-reduce of all replicated modules; collective."""
    replicated = {name: one for name, one in sharded.items() if _private_ddp.replicas_of(one)}
    groups = {_private_ddp.replicas_of(one) for one in replicated.values()}
    if len(groups) != 1 or None in groups:
        raise ConfigError(
            f"the modules must have one group of replicas, got {len(groups)}; pass fully_shard a "
            "mesh of the shape (nodes, ranks of a node)"
        )
    if any(_private_ddp.has_all_reduce_hook(one) for one in replicated.values()):
        raise ConfigError("the model has an all-reduce hook already; compress_gradients needs it")
    (group,), first = groups, next(iter(replicated.values()))
    assert group is not None
    whole_job = _private_ddp.ranks_in_mesh(first) == dist.get_world_size()
    state = GradientCompression(group, first.device, bits, dist.group.WORLD if whole_job else None)
    if state._open():
        alone = dist.new_group(
            [dist.get_rank()],
            timeout_of(group),
            dist.get_backend(group),
            use_local_synchronization=True,
        )
        reducer = _Reducer(state)
        for name, one in replicated.items():
            hook = functools.partial(reducer.reduce, name, one)
            _private_ddp.replace_all_reduce(one, alone, hook)
    return state


class _Reducer:
    """Averages the shards of one model."""

    def __init__(self, state: GradientCompression) -> None:
        self._state = state
        self._seen: set[str] = set()

    def reduce(self, name: str, parameters: Any, shard: Tensor) -> None:
        state = self._state
        if name in self._seen or not self._seen or state._loaded is not None:  # the next step
            self._seen.clear()
            state._begin_step()
        self._seen.add(name)
        if state._trial is not None:
            state._lanes[0].wait()  # what a device has still to compute is no waiting
        began, replicas = time.perf_counter(), state._group.size()
        if state.bits == WHOLE or shard.dtype not in DTYPES or why_whole(len(shard), replicas):
            state._count_whole(shard.nbytes)
            dist.all_reduce(shard.div_(replicas), group=state._group)
        else:
            lane, average = state._job(name, 0, [shard])
            lane.hurry(True)
            state.bytes_sent += average()
            lane.hurry(False)
            if state._trial is not None:
                lane.wait()
        if _private_ddp.sums_replicas(parameters):
            shard.mul_(replicas)
        state.seconds_waited += time.perf_counter() - began
