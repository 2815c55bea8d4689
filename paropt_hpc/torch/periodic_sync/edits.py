"""Notices what is done to parameters outside the optimizers: loading, overwriting, clipping.

A second copy of the model would show all of it. A sample of each tensor, PyTorch's count of its
changes in place, and a hook on ``load_state_dict`` show enough, and cost almost nothing.
"""

import contextlib
import weakref
from collections.abc import Collection, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from paropt_hpc.torch import _private
from paropt_hpc.torch.periodic_sync.tensors import local

_SAMPLE = 64  # entries of a tensor
_JUMP = 0.25  # of the mean magnitude of a tensor; clipping after a step changes less
_HABIT_STEPS = 64  # a rank that overwrites a tensor again within these steps trains it that way

_loads: weakref.WeakKeyDictionary[nn.Module, int] = weakref.WeakKeyDictionary()


class _CountLoads:
    def __call__(self, module: nn.Module, _: object) -> None:
        _loads[module] = _loads.get(module, 0) + 1

    def __reduce__(self) -> tuple[Any, ...]:
        # A pickled model contains its hooks, and must load without this package: leave a no-op.
        return getattr, (contextlib.nullcontext(), "__exit__")


class Sample:
    """Some entries of each tensor."""

    def __init__(self, params: Sequence[Tensor]) -> None:
        self._params = params
        self._addresses: list[int] = []
        self._views: list[Tensor] = []

    def take(self) -> Tensor:
        """Return their present values in one vector."""
        tensors = [local(param) for param in self._params]
        addresses = [tensor.data_ptr() for tensor in tensors]
        if addresses != self._addresses:
            self._addresses, self._views = addresses, [_spread_over(one) for one in tensors]
        return torch.cat([view.to(tensors[0].device) for view in self._views]).nan_to_num_()

    def changed(self, before: Tensor) -> dict[int, bool]:
        """Return the tensors that have changed, and whether in most entries or by a jump."""
        now = self.take()
        if now.shape != before.shape:
            return dict.fromkeys(range(len(self._params)), True)
        if torch.equal(now, before.to(now.device)):
            return {}
        magnitudes = torch.stack([before.cpu(), now.cpu() - before.cpu()]).abs()
        rows = torch.split(magnitudes, [len(view) for view in self._views], dim=1)
        return {
            number: bool(2 * change.count_nonzero() > len(old) or change.max() > _JUMP * old.mean())
            for number, (old, change) in enumerate(rows)
            if change.any()
        }


def _spread_over(tensor: Tensor) -> Tensor:
    tensor = tensor.permute(sorted(range(tensor.ndim), key=lambda axis: -tensor.stride()[axis]))
    while not tensor.is_contiguous():
        tensor = tensor[0]
    return tensor.view(-1)[:: tensor.numel() // _SAMPLE | 1][:_SAMPLE]


class Edits:
    """Tells new weights from training.

    Attributes
    ----------
    bounds : dict
        Least and largest value of the tensors that were edited after their last optimizer step.
    habits : dict
        The tensors that ranks overwrite with different values, and the steps until that expires.
    """

    def __init__(self, model: nn.Module, params: Sequence[Tensor]) -> None:
        self.bounds: dict[int, list[float]] = {}
        self.habits: dict[int, int] = {}
        self._params, self._sample = params, Sample(params)
        self._optimized = False
        numbers = {param: number for number, param in enumerate(params)}
        self._layers: dict[nn.Module, list[int]] = {}
        for layer in model.modules():
            if own := [numbers[param] for param in layer.parameters(False) if param in numbers]:
                self._layers[layer] = own
                if layer not in _loads:
                    _loads[layer] = 0
                    with contextlib.suppress(RuntimeError):  # TorchScript takes no hooks
                        layer.register_load_state_dict_post_hook(_CountLoads())
        self.accept()

    def accept(self) -> None:
        """Take the present parameters for unedited."""
        self._values = self._sample.take()
        self._versions = [_private.version(param) for param in self._params]
        self._counts = [_loads[layer] for layer in self._layers]

    def before_optimizer(self) -> None:
        """Note that an optimizer trains: until then, changes by hand are the training."""
        self._optimized = True

    def after_optimizer(self, stepped: Collection[Tensor]) -> None:
        """Accept the step of an optimizer on some parameters."""
        self.bounds = {
            at: one for at, one in self.bounds.items() if self._params[at] not in stepped
        }
        self.habits = {number: left - 1 for number, left in self.habits.items() if left > 1}
        self.accept()

    def make_habit(self, tensor: int) -> None:
        """Take further overwriting of a tensor for training."""
        self.habits[tensor] = _HABIT_STEPS

    def replaced(self) -> dict[int, bool]:
        """Return the tensors with new weights since `accept`, and whether they were loaded."""
        if not (self._optimized or self._loaded_layers()):
            return {}
        changed = self._sample.changed(self._values)
        touched = changed.keys() | self._touched()
        # Weights that were swapped out and in again, to evaluate an average, are not new.
        layers = list(self._layers.values())
        loaded = {
            number for at in self._loaded_layers() for number in layers[at] if changed
        } & touched
        found = dict.fromkeys(sorted(loaded), True)
        self.bounds = {number: one for number, one in self.bounds.items() if number not in touched}
        for number in sorted(touched - loaded) if self._optimized else ():
            if (tensor := local(self._params[number])).numel():
                self.bounds[number] = [bound.item() for bound in tensor.aminmax()]
            if changed.get(number):
                if number in self.habits:
                    self.make_habit(number)
                else:
                    found[number] = False
        return found

    def _touched(self) -> list[int]:
        return [
            at
            for at, param in enumerate(self._params)
            if _private.version(param) != self._versions[at]
        ]

    def _loaded_layers(self) -> list[int]:
        return [at for at, layer in enumerate(self._layers) if _loads[layer] != self._counts[at]]

    def state_dict(self) -> dict[str, Any]:
        """Return the state, with the edits that `replaced` has not reported yet."""
        return {
            "bounds": dict(self.bounds),
            "habits": dict(self.habits),
            "optimized": self._optimized,
            "values": self._values if self._sample.changed(self._values) else None,
            "touched": self._touched(),
            "loaded": self._loaded_layers(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a state, after the model; an empty one means that nothing was edited."""
        self.accept()
        self.bounds, self.habits = dict(state.get("bounds", {})), dict(state.get("habits", {}))
        self._optimized = state.get("optimized", False)
        if state.get("values") is not None:
            self._values = state["values"].to(self._values)
        for number in state.get("touched", ()):
            self._versions[number] -= 1
        for number in state.get("loaded", ()):
            self._counts[number] -= 1
