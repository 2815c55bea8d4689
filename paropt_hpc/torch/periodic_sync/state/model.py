"""The model in a record. A large frozen base stands there as checksums only."""

import logging
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.checkpoint import state_dict as checkpoint
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.errors import DataError
from paropt_hpc.torch import _private
from paropt_hpc.torch.periodic_sync.replica import Replica
from paropt_hpc.torch.periodic_sync.tensors import checksum, local
from paropt_hpc.torch.periodic_sync.trees import converted

_log = logging.getLogger(__name__)


def named_parameters(layer: nn.Module, prefix: str = "") -> dict[str, Tensor]:
    """Return the parameters under all their names in checkpoints, which do not show wrappers."""
    found: dict[str, Tensor] = {
        prefix + name: param
        for name, param in _private.own_parameters(layer).items()
        if param is not None
    }
    for name, child in _private.children(layer).items():
        if child is not None:
            hidden = name in _private.WRAPPED or isinstance(layer, DistributedDataParallel)
            found |= named_parameters(child, prefix if hidden else f"{prefix}{name}.")
    return found


def sharded_like(value: Any, like: Any) -> Any:
    """Return a saved shard as a part of a sharded tensor, and anything else unchanged."""
    if isinstance(like, DTensor) and isinstance(value, Tensor) and value.shape == local(like).shape:
        return DTensor.from_local(
            value, like.device_mesh, like.placements, shape=like.shape, stride=like.stride()
        )
    return value


class ModelState:
    """Saves and restores the tensors of a model.

    Attributes
    ----------
    base : dict
        Checksums at the start of the frozen parameters that are saved only if they have changed.
    """

    def __init__(self, replica: Replica, save_frozen: bool | None) -> None:
        self._replica = replica
        frozen = set(replica.frozen().values())
        if save_frozen is None:
            save_frozen = sum(map(torch.numel, frozen)) <= 2 * sum(map(torch.numel, replica.params))
        named = {} if save_frozen else named_parameters(replica.model)
        self.base = {name: checksum(param) for name, param in named.items() if param in frozen}

    def collect(self) -> dict[str, Any]:
        """Return this rank's tensors, without copies."""
        model = converted(self._present(), DTensor, local)
        same = {
            name: was
            for name, was in self.base.items()
            if name in model and checksum(model[name]) == was
        }
        for name in same:
            del model[name]
        return {
            "model": model,
            "frozen": same,
            "outside": [local(one) for one in self._replica.outside],
        }

    def check(self, record: dict[str, Any]) -> None:
        """Raise DataError unless the record is one of this model."""
        present, saved, frozen = self._present(), record["model"], record["frozen"]
        absent = present.keys() - saved.keys() - frozen.keys()
        foreign = (absent - self.base.keys()) | ({*saved, *frozen} - present.keys())
        for name in named_parameters(self._replica.model).keys() & saved.keys() & present.keys():
            if saved[name].shape != local(present[name]).shape:
                foreign.add(name)
        if foreign:
            raise DataError(
                f"the checkpoint is of another model: {min(foreign)} is missing or has another "
                "shape; build the model as when it was saved"
            )
        for name, expected in frozen.items():
            if checksum(present[name]) != expected:
                raise DataError(
                    f"the frozen parameter {name} is not in the checkpoint, and differs from that "
                    "of the saved run; load the same base model first, or save with "
                    "PeriodicSync(..., save_frozen=True)"
                )
        if absent:
            _log.warning(
                "frozen parameters such as %s keep their values; to read them from this "
                "checkpoint use sync.load(folder), or PeriodicSync(..., save_frozen=True)",
                min(absent),
            )

    def restore(self, record: dict[str, Any]) -> None:
        """Copy the tensors of a record into the model."""
        model, present = self._replica.model, self._present()
        state = {
            name: sharded_like(value, present[name]) for name, value in record["model"].items()
        }
        for name, buffer in model.named_buffers():
            if name in state and (buffer.shape != state[name].shape or _is_expanded(buffer)):
                buffer.data = buffer.new_empty(state[name].shape)
        present = self._present()
        present.update(state)  # keeps the versions of the layers, an attribute of the dictionary
        checkpoint.set_model_state_dict(model, present)
        for param, saved in zip(self._replica.outside, record["outside"], strict=True):
            local(param).copy_(saved)

    def _present(self) -> dict[str, Any]:
        return checkpoint.get_model_state_dict(self._replica.model)


def _is_expanded(tensor: Tensor) -> bool:
    return tensor.layout == torch.strided and 0 in tensor.stride()
