"""The tensors of a PyTorch module that no optimizer updates, such as BatchNorm's statistics."""

import sys
from collections.abc import Iterable
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator


def is_module(given: Any) -> bool:
    """Return whether this is a module, other than a mere list of parameters."""
    if not hasattr(given, "named_buffers"):
        return False
    return not (isinstance(given, Iterable) and all(hasattr(one, "detach") for one in given))


def are_parameters(given: Iterable[Any]) -> bool:
    """Return whether all leaves but None are parameters of PyTorch."""
    kind = getattr(sys.modules.get("torch.nn"), "Parameter", ())
    return all(one is None or isinstance(one, kind) for one in given)


def named(module: Any) -> list[tuple[str, Any]]:
    """Return the parameters and the buffers with their names."""
    return [*module.named_parameters(), *module.named_buffers()]


def trained(module: Any) -> list[Any]:
    """Return the parameters that require a gradient."""
    return [one for one in module.parameters() if one.requires_grad]


def untrained(module: Any) -> list[Any]:
    """Return the frozen parameters and the buffers."""
    return [one for one in module.parameters() if not one.requires_grad] + list(module.buffers())


def broadcast(comm: Communicator, tensors: Iterable[Any]) -> None:
    """Give all ranks the values of rank 0; collective."""
    for tensor in tensors:
        comm.broadcast(values := _values(tensor))
        _store(values, tensor)


def average(comm: Communicator, tensors: Iterable[Any], counts: bool) -> None:
    """Replace floats by their mean over the ranks that count, and the rest by rank 0's values."""
    ranks = comm.gather_scalars(counts).sum()
    for tensor in tensors:
        comm.broadcast(values := _values(tensor))
        if tensor.is_floating_point():
            # The mean of the differences leaves a constant as it is, even an infinite one.
            own, differences = _values(tensor), np.zeros_like(values)
            base = np.where(np.isfinite(values), values, 0)
            np.subtract(own, base, out=differences, where=(own != values) & counts)
            comm.allreduce(differences)
            with np.errstate(invalid="ignore"):
                values += differences / ranks
        _store(values, tensor)


def _values(tensor: Any) -> Any:
    """Return a flat copy; floats as float64, since NumPy lacks some of PyTorch's."""
    wide = tensor.double() if tensor.is_floating_point() else tensor
    return wide.numpy(force=True).flatten()


def _store(values: Any, tensor: Any) -> None:
    if not np.array_equal(values, _values(tensor)):  # a constant may be an unwritable view
        tensor.detach().copy_(tensor.new_tensor(values).view(tensor.shape))
