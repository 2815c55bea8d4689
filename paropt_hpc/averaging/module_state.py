"""Pairs the parameters and buffers of a PyTorch module across ranks, and makes them equal."""

import re
import sys
import weakref
import zlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any

import numpy as np

from paropt_hpc.averaging.arrays.leaves import is_tensor
from paropt_hpc.averaging.arrays.packing import weigh
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.rank_errors import agree

_WRAPPERS = re.compile(r"\b(_orig_mod|module)\.")  # of torch.compile and DDP

# By their memory, which a parameter shares with its entry in a `state_dict`.
_storages: "weakref.WeakSet[Any]" = weakref.WeakSet()

_SHARED_PART = "if some layers are each rank's own, pass the submodule that the ranks share"


def names_of(module: Any, tensors: Iterable[Any]) -> list[str]:
    """Return the names of a module's tensors; empty ones if it is a mere list of them.

    A shared tensor gets the least of its names, which does not depend on their order.
    """
    names: dict[int, str] = {}
    for prefix, part in _parts(module):
        for key, one in (*part._parameters.items(), *part._buffers.items()):
            name = _WRAPPERS.sub("", f"{prefix}.{key}".removeprefix("."))
            names[id(one)] = min(name, names.get(id(one), name))
    return [names.get(id(one), "") for one in tensors]


def _parts(module: Any) -> list[tuple[str, Any]]:
    if not hasattr(module, "named_modules"):
        return []
    try:
        return list(module.named_modules(remove_duplicate=False))
    except RecursionError:  # a part refers to its parent
        return list(module.named_modules())


def order_of(comm: Communicator, module: Any, tensors: Sequence[Any]) -> list[int]:
    """Return the positions of this rank's tensors in the order of rank 0's; collective.

    Tensors whose names differ from those of rank 0 keep their order.
    """
    own = names_of(module, tensors)
    first = comm.gather_texts("\n".join(own) if comm.rank == 0 else "")[0].split("\n")
    if sorted(own) != sorted(first):
        return list(range(len(own)))
    by_name = (sorted(range(len(own)), key=names.__getitem__) for names in (first, own))
    return [position for _, position in sorted(zip(*by_name, strict=True))]


def paired(comm: Communicator, module: Any, tensors: Iterable[Any]) -> list[Any]:
    """Return some tensors of a module in the order of rank 0; collective."""
    listed = list(tensors)
    return [listed[position] for position in order_of(comm, module, listed)]


def note(values: Iterable[Any]) -> None:
    """Remember the tensors among these values, and those of the modules among them."""
    for value in values:
        if hasattr(value, "named_buffers"):
            note([*value.parameters(), *value.buffers()])
        elif is_tensor(value):
            with suppress(RuntimeError, ValueError):  # a sparse or lazy one has no storage
                _storages.add(value.untyped_storage())


def has(tensor: Any) -> bool:
    """Return whether a dense tensor has been restored."""
    return tensor.untyped_storage() in _storages


def is_module(given: Any) -> bool:
    """Return whether this is a module, other than a mere list of parameters."""
    if not hasattr(given, "named_buffers"):
        return False
    return not (isinstance(given, Iterable) and all(hasattr(one, "detach") for one in given))


def trained(module: Any) -> list[Any]:
    """Return the parameters that require a gradient."""
    return [one for one in module.parameters() if one.requires_grad]


def untrained(module: Any) -> list[Any]:
    """Return the frozen parameters and the buffers."""
    return [one for one in module.parameters() if not one.requires_grad] + list(module.buffers())


def broadcast(comm: Communicator, tensors: Iterable[Any]) -> None:
    """Give all ranks the values of rank 0; collective."""
    for tensor in _unequal(comm, list(tensors)):
        _broadcast(comm, tensor, 0)


def start_from_rank_0(comm: Communicator, module: Any, params: Sequence[Any]) -> None:
    """Broadcast paired parameters and the module's buffers, unless restored; collective."""
    tensors = _unequal(comm, [*params, *_common_buffers(comm, module)])
    kept = comm.allreduce(np.array([has(one) for one in tensors], np.int32), "max")
    for tensor, is_kept in zip(tensors, kept, strict=True):
        if not is_kept:
            _broadcast(comm, tensor, 0)


def _common_buffers(comm: Communicator, module: Any) -> list[Any]:
    """Return those that all ranks have alike. A cache may have grown with a rank's first batch."""
    return common(comm, module, list(getattr(module, "buffers", tuple)()))


def common(comm: Communicator, module: Any, tensors: Sequence[Any]) -> list[Any]:
    """Return the tensors whose name, shape and dtype all ranks have, in one order; collective."""
    own = dict(zip(_described(module, tensors), tensors, strict=True))
    everywhere = (text.split("\n") for text in set(comm.gather_texts("\n".join(own))))
    return [own[line] for line in sorted(set(own).intersection(*everywhere))]


def average_module(comm: Communicator, module: Any, weight: float) -> None:
    """Do what `average` does, for all parameters and buffers; collective."""
    for kind, own in ("parameters", module.parameters()), ("buffers", _buffers(comm, module)):
        tensors = paired(comm, module, own)
        check_specs(comm, module, tensors, kind)
        average(comm, tensors, weight)


def _buffers(comm: Communicator, module: Any) -> list[Any]:
    """Return all but the caches of a rank's own shape, which no `state_dict` holds."""
    caches = {
        id(getattr(part, name))
        for part in module.modules()
        for name in part._non_persistent_buffers_set
    }
    caches -= set(map(id, _common_buffers(comm, module)))
    return [one for one in module.buffers() if id(one) not in caches]


def check_specs(comm: Communicator, module: Any, tensors: Sequence[Any], kind: str) -> None:
    """Raise on all ranks unless paired tensors have one shape and dtype; names may differ."""
    if len(set(comm.gather_texts("\n".join(map(_form, tensors))))) > 1:
        agree(comm, _described(module, tensors), f"have the same {kind}", _SHARED_PART)


def _form(tensor: Any) -> str:
    is_lazy = sys.modules["torch"].nn.parameter.is_lazy(tensor)
    return "no shape yet" if is_lazy else f"shape {tuple(tensor.shape)} and {tensor.dtype}"


def _described(module: Any, tensors: Sequence[Any]) -> list[str]:
    names = names_of(module, tensors)
    return [f"{names[i] or f'tensor {i}'} of {_form(one)}" for i, one in enumerate(tensors)]


def average(comm: Communicator, tensors: Iterable[Any], weight: float) -> None:
    """Replace floats by their weighted mean, and the rest by those of the first rank that counts.

    Tensors that are equal on all ranks keep their bits, and are not sent. It is collective.
    """
    weights = comm.gather_scalars(float(weight))
    for tensor in _unequal(comm, list(tensors)):
        if tensor.is_floating_point() or tensor.is_complex():
            _average(comm, tensor, float(weight * comm.size / weights.sum()))
        else:
            _broadcast(comm, tensor, int(np.flatnonzero(weights)[0]))


def _average(comm: Communicator, tensor: Any, factor: float) -> None:
    torch = sys.modules["torch"]
    # Buffers are short, and may be masks with the largest finite number.
    is_buffer = not isinstance(tensor, torch.nn.Parameter)
    is_wide = is_buffer or tensor.dtype in (torch.float64, torch.complex128)
    real = torch.float64 if is_wide else torch.float32
    values = _on_host(tensor, real.to_complex() if tensor.is_complex() else real)
    floats = (torch.view_as_real(values) if tensor.is_complex() else values).numpy()
    weigh(floats, factor)
    comm.allreduce(floats, "mean")
    _store(values, tensor)


def _broadcast(comm: Communicator, tensor: Any, root: int) -> None:
    values = _on_host(tensor, tensor.dtype)
    comm.broadcast(_bytes_of(values), root)
    if comm.rank != root:
        _store(values, tensor)


def _unequal(comm: Communicator, tensors: Sequence[Any]) -> list[Any]:
    """Return the dense tensors whose bits differ between the ranks; collective, and short."""
    if comm.size == 1:
        return []
    own = np.array(list(map(_checksum, tensors)), np.int64)
    highest, negated_lowest = np.split(comm.allreduce(np.append(own, -own), "max"), 2)
    differs = (highest != -negated_lowest) & (negated_lowest <= 0)
    return [tensors[position] for position in np.flatnonzero(differs).tolist()]


def _checksum(tensor: Any) -> int:
    """Return a negative number for one that cannot be read."""
    return zlib.crc32(_bytes_of(_on_host(tensor, tensor.dtype))) if _is_plain(tensor) else -1


def _is_plain(tensor: Any) -> bool:
    """Return False for a tensor that is sparse, sharded or quantized, or has no values yet."""
    torch = sys.modules["torch"]
    if torch.nn.parameter.is_lazy(tensor) or hasattr(tensor, "__tensor_flatten__"):
        return False
    return tensor.layout is torch.strided and not (tensor.is_meta or tensor.is_quantized)


def _on_host(tensor: Any, dtype: Any) -> Any:
    values = sys.modules["torch"].empty(tensor.numel(), dtype=dtype, device="cpu")
    values.view(tensor.shape).copy_(tensor.detach())
    return values


def _bytes_of(values: Any) -> Any:
    return values.view(sys.modules["torch"].uint8).numpy()


def _store(values: Any, tensor: Any) -> None:
    # An expanded tensor refuses writes to its repetitions, and a retained graph a new version.
    once = tuple(slice(None if step else 1) for step in tensor.stride())
    tensor.data[once].copy_(values.view(tensor.shape)[once])
