"""Every private name of PyTorch that this package uses; review this file for each new version.

``import torch`` loads it, so it imports nothing heavy at the top.
"""

from __future__ import annotations

import contextlib
import inspect
import sys
from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

BatchNorm = _BatchNorm
if dist.is_available():
    # Public in torch.distributed, but not for type checkers.
    from torch._C._distributed_c10d import GradBucket as GradBucket
    from torch._C._distributed_c10d import PrefixStore as PrefixStore
    from torch._C._distributed_c10d import Store as Store
    from torch._C._distributed_c10d import Work as Work

WRAPPED = ("_orig_mod", "_checkpoint_wrapped_module")
"""The attributes in which `torch.compile` and activation checkpointing keep a module."""

# ---- tensors, modules, optimizers -----------------------------------------------------------


def version(tensor: Tensor) -> int:
    """Return how often a tensor was changed in place."""
    return tensor._version


def copy_each(targets: list[Tensor], sources: list[Tensor]) -> None:
    """Copy several tensors in one call."""
    torch._foreach_copy_(targets, sources)


def removed_loss_scale() -> Tensor | float:
    """Return by what the `GradScaler` that is stepping an optimizer has divided its gradients."""
    call = _variables_of("step", "grad_scaler", "amp")
    state = call.get("optimizer_state")  # a fused optimizer may still have to divide
    return call["self"]._get_scale_async() if state and state["stage"].name == "UNSCALED" else 1.0


def assert_later(condition: Tensor, text: str) -> None:
    """Fail with a text unless a condition holds; a GPU stops later, and the host does not wait."""
    torch._assert_async(condition, text)


def base_of(view: Tensor) -> Tensor | None:
    """Return the tensor whose memory a view shares; None if that is not known."""
    return view._base


def uncompiled(model: nn.Module) -> nn.Module:
    """Return the module inside the wrapper of `torch.compile`; any other as it is."""
    return getattr(model, "_orig_mod", model)


def own_parameters(layer: nn.Module) -> Mapping[str, Tensor | None]:
    """Return the parameters of the layer itself, a shared one under each of its names."""
    return layer._parameters


def children(layer: nn.Module) -> Mapping[str, nn.Module | None]:
    """Return the direct children, a shared one under each of its names."""
    return layer._modules


def non_persistent_buffers(layer: nn.Module) -> set[str]:
    """Return the names of the layer's own buffers that `state_dict` leaves out."""
    return layer._non_persistent_buffers_set


def hook_states(model: nn.Module) -> list[object]:
    """Return the states of the communication hooks of a DistributedDataParallel."""
    return [state for _, state in vars(model).get("_comm_hooks", ())]


def takes_step_hooks(optimizer: object) -> bool:
    """Return False for a wrapper that only imitates an optimizer of PyTorch."""
    return hasattr(optimizer, "_optimizer_step_pre_hooks")


def follow_step_pre_hooks(optimizer: object, hook: Callable[..., Any]) -> bool:
    """Run a hook once, after an optimizer's own pre-hooks; return False if it has none.

    A global pre-hook may call this for the current step, since those run first.
    """
    hooks = getattr(optimizer, "_optimizer_step_pre_hooks", {})
    if not hooks:
        return False
    key, last = next(reversed(hooks.items()))

    def both(stepping: object, *call: Any) -> Any:
        hooks[key] = last
        return hook(stepping, *(last(stepping, *call) or call))

    hooks[key] = both  # no new entry, because only the last one may remove itself while it runs
    return True


def unflatten_state_dict(flat: dict[str, Any], paths: dict[str, Any]) -> dict[str, Any]:
    """Nest the entries of a distributed checkpoint again."""
    from torch.distributed.checkpoint import _nested_dict

    return _nested_dict.unflatten_state_dict(flat, paths)


# ---- registration ---------------------------------------------------------------------------


class _Plugins(dict[str, Any]):
    """Up to 2.13, a group such as "cpu:gloo" gets no default backend if `keys` lists any plugin."""

    def keys(self) -> Any:
        return dict.fromkeys(name for name in self if name != "PAROPT").keys()


def is_registered() -> bool:
    """Return whether torch knows the backend paropt."""
    return "PAROPT" in dist.Backend._plugins


def register(create: Callable[..., dist.ProcessGroup]) -> None:
    """Register the backend paropt, without an effect on groups of other backends."""
    dist.Backend.register_backend("paropt", create, extended_api=True, devices=["cpu"])
    dist.Backend._plugins = _Plugins(dist.Backend._plugins)


def rendezvous_handlers() -> dict[str, Any]:
    """Return torch's handlers by scheme; it has no public way to replace one."""
    return sys.modules["torch.distributed.rendezvous"]._rendezvous_handlers


# ---- what torch does not pass to a backend --------------------------------------------------


def _variables_of(
    function: str, module: str = "distributed_c10d", package: str = "distributed"
) -> Mapping[str, Any]:
    """Return the variables of the running call of a function of PyTorch, if any."""
    frame, name = inspect.currentframe(), f"torch.{package}.{module}"
    while frame is not None:
        if frame.f_code.co_name == function and frame.f_globals.get("__name__") == name:
            return frame.f_locals
        frame = frame.f_back
    return {}


def keys_being_loaded() -> set[str]:
    """Return the keys of the checkpoint that ``checkpoint.load`` reads; none outside that call."""
    if reader := _variables_of("load", "checkpoint.state_dict_loader").get("storage_reader"):
        with contextlib.suppress(Exception):  # torch reports it next, on all ranks
            return set(reader.read_metadata().state_dict_metadata)
    return set()


def checkpoint_call() -> tuple[str, int]:
    """Return whether ``checkpoint.save`` or ``load`` is running, and among how many ranks."""
    saver, loader = "checkpoint.state_dict_saver", "checkpoint.state_dict_loader"
    for function, module in ("save", saver), ("async_save", saver), ("load", loader):
        if call := _variables_of(function, module):
            alone = call.get("no_dist") or not dist.is_initialized()
            return function[-4:], 1 if alone else dist.get_world_size(call.get("process_group"))
    return "", 0


def requested_backend() -> str:
    """Return the backend that `init_process_group` is starting; empty outside that call."""
    return str(_variables_of("init_process_group").get("backend", "")).lower()


def requested_devices() -> tuple[Mapping[str, str], torch.device | None]:
    """Return the backend of each device type, and the `device_id`, of the group being created."""
    call = _variables_of("_new_process_group_helper")
    if not call:
        return {}, None
    return call["backend_config"].get_device_backend_map(), call["device_id"]


def ungrouped_batch() -> tuple[object, int]:
    """Return identity and length of a running `batch_isend_irecv` that torch does not group.

    Up to 2.13 it groups the messages of no subclass of ProcessGroup. Otherwise (None, 0).
    """
    call = _variables_of("batch_isend_irecv")
    return (call["reqs"], len(call["p2p_op_list"])) if "reqs" in call else (None, 0)


# ---- process groups -------------------------------------------------------------------------


def unlisted_group(
    backend: str, options: Any, backend_options: Any, device_id: torch.device | None
) -> dist.ProcessGroup:
    """Create a group of another backend from the options of ours; collective over its ranks.

    `new_group` cannot run yet, and would choose a name that may differ between ranks. The group
    stays out of torch's tables, where a search by ranks would find it in place of ours.
    """
    c10d: Any = dist.distributed_c10d
    name = f"{options.group_id}:{backend}"
    group: dist.ProcessGroup = c10d._new_process_group_helper(
        options.group_size,
        options.group_rank,
        list(options.global_ranks_in_group),
        dist.Backend(backend),
        options.store,
        name,
        backend_options=backend_options,
        timeout=options.timeout,
        device_id=device_id,
    )[0]
    world = c10d._world
    for table in (world.pg_map, world.pg_names, world.pg_backend_config, world.pg_group_ranks):
        table.pop(group, None)
    del world.tags_to_pg[world.pg_to_tag.pop(group)]
    world.tags_to_pg[""].remove(group)
    c10d._unregister_process_group(name)
    return group


def shut_down_unlisted(group: dist.ProcessGroup, *, abort: bool = False) -> None:
    """End a result of `unlisted_group`, and its flight recorder, as torch ends its own groups."""
    group.abort() if abort else group.shutdown()
    if remove := getattr(dist.distributed_c10d, "_remove_flight_recorder_hook", None):
        remove(group)
    else:
        getattr(dist.distributed_c10d._world, "pg_flight_recorder_hooks", {}).pop(group, None)


def backend_of(group: dist.ProcessGroup, device: torch.device) -> Any:
    """Return the backend to which a group passes the tensors of a device."""
    return group._get_backend(device)


def store_of(group: dist.ProcessGroup) -> Store:
    """Return the store of a group."""
    return dist.distributed_c10d._get_process_group_store(group)


def options_class(collective: str) -> type:
    """Return the class of a collective's options; `torch.distributed` lacks some of them."""
    return getattr(torch._C._distributed_c10d, f"{collective}Options")


def timeout_of(group: dist.ProcessGroup) -> timedelta:
    """Return the timeout of a group of gloo or NCCL; torch's default for other backends."""
    with contextlib.suppress(AttributeError, IndexError, RuntimeError):
        return backend_of(group, group._device_types[0]).options._timeout
    return dist.constants.default_pg_timeout


def set_timeout(group: Any, device: torch.device, timeout: timedelta) -> None:
    """Set the timeout of a group of gloo or NCCL."""
    if hasattr(group, "set_timeout"):
        group.set_timeout(timeout)
    else:
        backend_of(group, device)._set_default_timeout(timeout)


def gloo_device(interface: str, address: str) -> Any:
    """Return a device of gloo on an interface, at an address, or else its default one."""
    gloo: Any = dist.ProcessGroupGloo
    if interface or address:
        return gloo.create_device(hostname=address, interface=interface)
    return gloo.create_default_device()


def gloo_group(store: Store, rank: int, size: int, timeout: timedelta, device: Any) -> Any:
    """Connect ranks by gloo, each through its device; torch's tables do not list the group."""
    gloo: Any = dist.ProcessGroupGloo
    options = gloo._Options()
    options._devices, options._timeout = [device], timeout
    return gloo(store, rank, size, options)


def coalesced(group: Any, device: torch.device, calls: list[Callable[[], Work]]) -> Work:
    """Start several operations of a group as one."""
    group._start_coalescing(device)
    for call in calls:
        call()
    return group._end_coalescing(device)


class GroupMethods:
    """The private methods that torch calls on a `ParoptProcessGroup`, by its public ones."""

    @property
    def _device_types(self: Any) -> list[torch.device]:
        # While torch creates a group, it takes a device for a C++ backend, to which its flight
        # recorder attaches (from 2.15 on). Ours has none; the groups for other devices have theirs.
        return [torch.device("cpu")] if self in dist.distributed_c10d._world.pg_map else []

    def _get_backend(self: Any, device: torch.device) -> Any:
        return self.get_backend(device)

    def _start_coalescing(self: Any, device: torch.device) -> None:
        if device.type != "cpu":
            self.elsewhere(device)._start_coalescing(device)

    def _end_coalescing(self: Any, device: torch.device) -> Any:
        if device.type == "cpu":
            return self.sequence.start(lambda: None, [])  # ends after those before it
        return self.elsewhere(device)._end_coalescing(device)

    def _allgather_base(self: Any, *arguments: Any, **named: Any) -> Any:
        output = arguments[0] if arguments else named["output"]
        if output.is_cpu:
            return self.all_gather_single(*arguments, **named)
        return self.elsewhere(output.device)._allgather_base(*arguments, **named)

    def _reduce_scatter_base(self: Any, *arguments: Any, **named: Any) -> Any:
        output = arguments[0] if arguments else named["outputTensor"]
        if output.is_cpu:
            return self.reduce_scatter_single(*arguments, **named)
        return self.elsewhere(output.device)._reduce_scatter_base(*arguments, **named)


class MessageMethods:
    """The private methods that torch calls on the work of a message, by its public ones."""

    def _source_rank(self: Any) -> Any:
        return self.source_rank()
