"""A device without hardware, for code that must suit a GPU.

Its tensors compute on the host, and refuse to meet tensors of the host. It counts operations,
the bytes that cross the bus, and the moments at which a GPU would make the host wait; every copy
counts as one. It has no streams, and CUDA's rounding is not imitated. Registering it changes the
process for good, so only a process of its own imports it.
"""

import threading
from collections import Counter

import torch
from torch.utils._pytree import tree_leaves, tree_map_only
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

_setup_privateuseone_for_python_backend("standin")
DEVICE = torch.device("standin", 0)
counts = Counter()
crossed = []  # the host's tensor of each copy

aten = torch.ops.aten
# Their result, or its shape, depends on values that the host would have to fetch.
READING = {aten._local_scalar_dense, aten.equal, aten.nonzero, aten.masked_select}


class StandIn(torch.Tensor):
    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, data):
        layout = data.shape, data.stride(), data.storage_offset()
        tensor = cls._make_wrapper_subclass(cls, *layout, dtype=data.dtype, device=DEVICE)
        tensor.on_host = data
        return tensor

    def data_ptr(self):
        return self.on_host.data_ptr()

    def __reduce_ex__(self, protocol):
        return self.detach().cpu().__reduce_ex__(protocol)

    def __deepcopy__(self, memo):
        return self.detach().clone()

    @classmethod
    def __torch_dispatch__(cls, operation, types, args=(), kwargs=None):
        kwargs = dict(kwargs or {})
        given = [one for one in tree_leaves((args, kwargs)) if isinstance(one, torch.Tensor)]
        mixed = any(not isinstance(one, cls) and one.ndim for one in given)
        if mixed and operation is not aten.copy_.default:
            raise RuntimeError(f"{operation} got tensors of the host and of the device")
        leaves = torch.device(kwargs.get("device") or DEVICE).type == "cpu"
        waits = mixed or leaves or operation.overloadpacket in READING
        counts["waits"] += waits
        counts["waits of threads"] += waits and threading.current_thread().name != "MainThread"
        counts["operations"] += not operation.is_view
        if "device" in kwargs:
            kwargs["device"] = "cpu"
        args, kwargs = tree_map_only(cls, lambda one: one.on_host, (args, kwargs))
        result = operation(*args, **kwargs)
        if mixed or leaves:
            crossed.append(result if leaves else next(t for t in given if not isinstance(t, cls)))
            counts["bytes"] += crossed[-1].nbytes
        known = {id(getattr(one, "on_host", one)): one for one in given}

        def wrap(data):
            return known[id(data)] if id(data) in known and not operation.is_view else cls(data)

        return result if leaves else tree_map_only(torch.Tensor, wrap, result)


def _create_on_host(factory):
    return lambda *args, **kwargs: StandIn(factory(*args, **kwargs | {"device": "cpu"}))


_ranges = aten.arange.default, aten.arange.start, aten.arange.start_step
_factories = torch.library.Library("aten", "IMPL")
for _one in (aten.empty.memory_format, aten.empty_strided.default, *_ranges):
    _factories.impl(_one, _create_on_host(_one), "PrivateUse1")
