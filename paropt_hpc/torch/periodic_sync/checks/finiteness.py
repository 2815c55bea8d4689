"""Finds the tensor that makes a state unfit to train on or to save."""

import math
from collections.abc import Iterable, Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils._pytree import keystr, tree_leaves_with_path

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import DivergenceError, on_every_rank
from paropt_hpc.torch.periodic_sync.device import transfers
from paropt_hpc.torch.periodic_sync.tensor_consistency import FLOATS, local

_MAX_NAMED = 3  # ranks in a message


class Finiteness:
    """Looks at the tensors of a model; local.

    What it was given is no fault: -inf in a trained parameter, and any value elsewhere.
    """

    def __init__(self, model: nn.Module, params: Iterable[Tensor]) -> None:
        names: dict[Tensor, str] = {param: name for name, param in model.named_parameters()}
        self._model = model
        self._params = {names.get(one, f"parameter {at}"): one for at, one in enumerate(params)}
        self.accept()

    def accept(self) -> None:
        """Take the present values for given."""
        self._masked = {
            name: _count(one.isneginf()) for name, one in _suspects(self._params).items()
        }
        others = self._untrained()
        self._shapes = {name: one.shape for name, one in others.items()}
        self._given = {name: _count(~one.isfinite()) for name, one in _suspects(others).items()}

    def bad_parameter(self, masked: Mapping[int, float] | None = None) -> str:
        """Return the name of a trained one that is not finite, if any.

        `masked` has the entries of -inf by the number of the parameter, if they are not the given.
        """
        names = list(self._params)
        given = self._masked if masked is None else {names[at]: n for at, n in masked.items()}
        for name, tensor in _suspects(self._params).items():
            allowed = min(given.get(name, 0), _count(tensor.isneginf()))
            if _count(~tensor.isfinite()) > allowed:
                return name
        return ""

    def bad_untrained(self) -> str:
        """Return the name of a buffer or a frozen parameter that has ceased to be finite."""
        tensors = self._untrained()
        for name, tensor in _suspects(tensors).items():
            if self._shapes.get(name) == tensors[name].shape:
                if _count(~tensor.isfinite()) > self._given.get(name, 0):
                    return name
            elif _count(tensor.isnan()):  # a new one may be a mask of infinities
                return name
        return ""

    def _untrained(self) -> dict[str, Tensor]:
        named = *self._model.named_parameters(), *self._model.named_buffers()
        return {k: one for k, one in named if k not in self._params and not _is_opaque(one)}


def bad_entry(name: str, state: Any) -> str:
    """Return where a state, such as that of an optimizer, has NaN or +inf, if anywhere.

    It may hold copies of masked parameters, and a single number may be a bound.
    """
    leaves = tree_leaves_with_path(state)
    tensors = {name + keystr(path): one for path, one in leaves if isinstance(one, Tensor)}
    for place, tensor in _suspects(tensors).items():
        if _count(tensor.isnan()) or (tensor.ndim and _count(tensor.isposinf())):
            return place
    return ""


def bad_module(others: Mapping[str, object]) -> str:
    """Return a parameter with NaN or +inf in the modules among some objects, if any."""
    modules = {name: one for name, one in others.items() if isinstance(one, nn.Module)}
    return bad_entry("", {name: dict(one.named_parameters()) for name, one in modules.items()})


def check_all(comm: Communicator, own: str, consequence: str = "") -> None:
    """Raise DivergenceError on all ranks if any names a tensor; collective."""
    rank = dist.get_rank() if dist.is_initialized() else 0
    if found := list(filter(None, comm.gather_texts(own and f"{own} on rank {rank}"))):
        raise on_every_rank(divergence(found, consequence))


def divergence(places: list[str], consequence: str = "") -> DivergenceError:
    """Return the error for tensors on some ranks."""
    more = len(places) - _MAX_NAMED
    where = ", ".join(places[:_MAX_NAMED]) + f", and {more} more ranks" * (more > 0)
    return DivergenceError(
        f"the state is no longer finite: {where}{consequence}; look for NaN in the batches there, "
        "or try a lower learning rate"
    )


def _suspects(named: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the tensors with any entry that is not finite; a device waits once."""
    tensors = {
        name: local(one)
        for name, one in named.items()
        if one.dtype in FLOATS and one.layout == torch.strided and not _is_opaque(one)
    }
    tensors = {name: one for name, one in tensors.items() if one.numel()}
    bounds = transfers.to_host([torch.stack(one.aminmax()) for one in tensors.values()])
    return {
        name: tensor
        for (name, tensor), both in zip(tensors.items(), bounds, strict=True)
        if not all(map(math.isfinite, both.tolist()))
    }


def _is_opaque(tensor: Tensor) -> bool:
    """Return whether it has no values to read, or only imitates them, as a quantised state does."""
    lazy = nn.parameter.is_lazy(tensor)
    return lazy or tensor.is_meta or hasattr(local(tensor), "__tensor_flatten__")


def _count(mask: Tensor) -> int:
    return int(mask.sum())
