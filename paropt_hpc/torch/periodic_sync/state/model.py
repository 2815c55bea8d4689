"""The model in a record. A large frozen base may stand there as checksums only."""

from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc._util.nested import converted
from paropt_hpc.errors import DataError
from paropt_hpc.torch import private_api
from paropt_hpc.torch.periodic_sync.model_tensors import Replica
from paropt_hpc.torch.periodic_sync.tensor_consistency import checksums, local


def named_parameters(layer: nn.Module, prefix: str = "") -> dict[str, Tensor]:
    """Return the parameters under all their names in checkpoints, which do not show wrappers."""
    found: dict[str, Tensor] = {
        prefix + name: param
        for name, param in private_api.own_parameters(layer).items()
        if param is not None
    }
    for name, child in private_api.children(layer).items():
        if child is not None:
            hidden = name in private_api.WRAPPED or isinstance(layer, DistributedDataParallel)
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
    """Saves and restores the tensors of a model."""

    def __init__(self, replica: Replica, save_frozen: bool | None) -> None:
        self._replica = replica
        self._stores_frozen = save_frozen is not False
        frozen = set(replica.frozen().values())
        if save_frozen is None:
            save_frozen = sum(map(torch.numel, frozen)) <= 2 * sum(map(torch.numel, replica.params))
        named = named_parameters(replica.model)
        self._frozen = {name: param for name, param in named.items() if param in frozen}
        base = {} if save_frozen else self._frozen | self._companions()
        self.base = _checksums(base)  # the integrations save these only if they have changed since

    def frozen(self) -> dict[str, Tensor]:
        """Return this rank's frozen tensors, unless the user wants them left out; no copies."""
        names = {*self._frozen, *self._companions()} if self._stores_frozen else ()
        present = self._present().items()
        return {name: local(one) for name, one in present if name in names and torch.is_tensor(one)}

    def collect(self, *, with_frozen: bool = False) -> dict[str, Any]:
        """Return this rank's tensors, without copies; `with_frozen`, also all of `frozen`."""
        model = converted(self._present(), DTensor, local)
        same = {} if with_frozen and self._stores_frozen else _matching(self.base, model)
        for name in same:
            del model[name]
        return {"model": model, "frozen": same, "outside": list(map(local, self._replica.outside))}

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
        if different := frozen.keys() - _matching(frozen, present).keys():
            raise DataError(
                f"the frozen parameter {min(different)} is not in the checkpoint, and differs from "
                "that of the saved run; load the same base model first, or save with "
                "PeriodicSync(..., save_frozen=True)"
            )
        if absent:
            raise DataError(
                f"the state lacks the frozen parameter {min(absent)}, and cannot tell whether it "
                "has changed; read its folder by sync.load(folder), or create "
                "PeriodicSync(..., save_frozen=True)"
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
        own = model.state_dict()  # keeps the versions of the layers, an attribute of the dictionary
        names = {key: _without_wrappers(model, key) for key in own}
        own.update({key: state[name] for key, name in names.items() if name in state})
        # A quantised layer may refuse even its own state, so it only gets what has changed.
        companions = self._companions()
        saved = {name: state[name] for name in companions.keys() & state.keys()}
        changed = saved.keys() - _matching(_checksums(saved), companions).keys()
        for key, name in names.items():
            if name in companions and name not in changed:
                del own[key]
        refused = model.load_state_dict(own, strict=False).unexpected_keys
        self._overwrite({names[key]: own[key] for key in refused if names.get(key) in state})
        for param, saved in zip(self._replica.outside, record["outside"], strict=True):
            local(param).copy_(saved)
        self._replica.finiteness.accept()

    def _present(self) -> dict[str, Any]:
        model = self._replica.model
        return {_without_wrappers(model, key): one for key, one in model.state_dict().items()}

    def _companions(self) -> dict[str, Tensor]:
        """Return what frozen layers add to their state, such as the scales of quantised weights."""
        if not self._frozen:
            return {}
        model = self._replica.model
        owners = {*self._frozen, *(name.rpartition(".")[0] for name in self._frozen)}
        buffers = (name for name, _ in model.named_buffers(remove_duplicate=False))
        known = {*named_parameters(model), *(_without_wrappers(model, name) for name in buffers)}
        return {
            name: one
            for name, one in self._present().items()
            if isinstance(one, Tensor)
            and name not in known
            and not owners.isdisjoint(name.rsplit(".", up)[0] for up in (1, 2))
        }

    def _overwrite(self, saved: dict[str, Any]) -> None:
        """Restore what a layer writes to its state but does not load, as in bitsandbytes."""
        saved = {name: one for name, one in saved.items() if isinstance(one, Tensor)}
        expected, present = _checksums(saved), self._present()
        for name in saved.keys() - _matching(expected, present).keys():
            if present[name].shape == saved[name].shape:
                present[name].copy_(saved[name])
        if different := saved.keys() - _matching(expected, self._present()).keys():
            raise DataError(
                f"{min(different)} differs from that of the saved run, and its layer cannot load "
                "it; load the same base model first"
            )


def _checksums(tensors: dict[str, Tensor]) -> dict[str, int]:
    return dict(zip(tensors, checksums(tensors.values()), strict=True))


def _matching(expected: dict[str, int], tensors: dict[str, Any]) -> dict[str, int]:
    """Return the checksums that the tensors of their names have."""
    found = _checksums({name: tensors[name] for name in expected if name in tensors})
    return {name: number for name, number in found.items() if number == expected[name]}


def _without_wrappers(model: nn.Module, key: str) -> str:
    """Return a key of ``state_dict`` as checkpoints have it; it need not name an attribute."""
    layer: nn.Module | None = model
    kept = []
    for name in key.split("."):
        if name not in private_api.WRAPPED and not isinstance(layer, DistributedDataParallel):
            kept.append(name)
        layer = None if layer is None else private_api.children(layer).get(name)
    return ".".join(kept)


def _is_expanded(tensor: Tensor) -> bool:
    return tensor.layout == torch.strided and 0 in tensor.stride()
