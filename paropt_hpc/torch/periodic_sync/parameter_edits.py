"""Notices what is done to parameters outside the optimizers: loading, overwriting, clipping.

A second copy of the model would show all of it. A sample of each tensor, PyTorch's count of its
changes in place, and a hook on ``load_state_dict`` show enough, and cost almost nothing.
"""

import contextlib
import math
import weakref
from collections.abc import Collection, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from paropt_hpc.torch import private_api
from paropt_hpc.torch.periodic_sync.device import transfers
from paropt_hpc.torch.periodic_sync.tensor_consistency import address, local

_SAMPLE = 64  # entries of a tensor
_JUMP = 0.25  # of the mean magnitude of a tensor; clipping after a step changes less
_OVERWRITE_STEPS = 64  # overwriting a tensor again within these steps counts as training

_loads: weakref.WeakKeyDictionary[nn.Module, int] = weakref.WeakKeyDictionary()


class UnpicklesAsNothing:
    """A hook of a model, whose pickle contains its hooks and must load without this package."""

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, (contextlib.nullcontext(), "__exit__")


class _CountLoads(UnpicklesAsNothing):
    def __call__(self, module: nn.Module, _: object) -> None:
        _loads[module] = _loads.get(module, 0) + 1


class Sample:
    """Some entries of each tensor."""

    def __init__(self, params: Sequence[Tensor]) -> None:
        self._params = params
        self._addresses: list[int] = []
        self._views: list[Tensor] = []
        self._on_one_device = True

    def take(self) -> Tensor:
        """Return their present values in one vector."""
        if (addresses := list(map(address, self._params))) != self._addresses:
            self._addresses = addresses
            self._views = [_spread_over(local(param)) for param in self._params]
            self._on_one_device = len({view.device for view in self._views}) == 1
        views = self._views
        if not self._on_one_device:
            views = [view.to(views[0].device) for view in views]
        return torch.cat(views).nan_to_num_(0, None, 0)

    def has_moved(self) -> bool:
        """Return whether a tensor has got other memory since the last `take`."""
        return list(map(address, self._params)) != self._addresses

    def changed(self, before: Tensor, now: Tensor | None = None) -> dict[int, bool]:
        """Return the tensors that have changed, and whether in most entries or by a jump."""
        now = self.take() if now is None else now
        if now.shape != before.shape:
            return dict.fromkeys(range(len(self._params)), True)
        if torch.equal(now, before.to(now.device)):
            return {}
        before, now = transfers.to_host([before, now])
        magnitudes = torch.stack([before, now - before]).abs()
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

    `sample` is that of the last `accept` or `replaced`. `optimized` tells whether optimizers do the
    training, and not changes by hand. `bounds` has the least and the largest value of the tensors
    that were edited after their last optimizer step. `overwritten` has those that ranks overwrite
    with different values, and the steps until that expires.
    """

    is_replayed = False  # whether a CUDA graph has captured an optimizer's step

    def __init__(self, model: nn.Module, params: Sequence[Tensor]) -> None:
        self.bounds: dict[int, list[float]] = {}
        self.overwritten: dict[int, int] = {}
        self._params, self._sample = params, Sample(params)
        self.optimized, self.on_device = False, not local(params[0]).is_cpu
        self._unseen: Tensor | None = None  # edits of the sample that `replaced` has yet to read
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
        self.sample = self._sample.take()
        self._values = self.sample if self._unseen is None else self.sample - self._unseen
        self.suspected: bool | None = None  # whether a look at the device, if any, shows an edit
        self._versions = [private_api.version(param) for param in self._params]
        self._counts = [_loads[layer] for layer in self._layers]

    def sample_differs(self) -> bool:
        """Return whether the sample has changed since `accept`; waits for a device."""
        return self._sample.has_moved() or bool(self._sample.changed(self._values))

    def before_optimizer(self) -> bool:
        """Note that an optimizer trains: until then, changes by hand are the training.

        Return whether to call `replaced` now. That would stall a device, so there it needs a sign
        of an edit. One without a sign, through ``.data``, is found after the step.
        """
        self.optimized = True
        if not self.on_device or self.suspected or self._touched() or self._loaded_layers():
            return True
        if self._sample.has_moved():
            return True
        self._unseen = self._sample.take() - self._values
        return False

    def expect_no_optimizer(self) -> None:
        """Take changes by hand for the training, until an optimizer reports again."""
        self.optimized, self.is_replayed = False, True

    def after_optimizer(self, stepped: Collection[Tensor]) -> None:
        """Accept the step of an optimizer on some parameters."""
        self.bounds = {
            at: one for at, one in self.bounds.items() if self._params[at] not in stepped
        }
        self.overwritten = {
            number: left - 1 for number, left in self.overwritten.items() if left > 1
        }
        self.accept()

    def expect_overwrites(self, tensor: int) -> None:
        """Take further overwriting of a tensor for training."""
        self.overwritten[tensor] = _OVERWRITE_STEPS

    def replaced(self) -> dict[int, bool]:
        """Return the tensors with new weights since `accept`, and whether they were loaded."""
        self.sample, self._unseen = self._sample.take(), None
        if not (self.optimized or self._loaded_layers()):
            return {}
        changed = self._sample.changed(self._values, self.sample)
        touched = changed.keys() | self._touched()
        # Weights that were swapped out and in again, to evaluate an average, are not new.
        layers = list(self._layers.values())
        loaded = {
            number for at in self._loaded_layers() for number in layers[at] if changed
        } & touched
        found = dict.fromkeys(sorted(loaded), True)
        self.bounds = {number: one for number, one in self.bounds.items() if number not in touched}
        edited = sorted(touched - loaded) if self.optimized else []
        self._note_bounds([number for number in edited if local(self._params[number]).numel()])
        for number in edited:
            # A NaN is no new weight: as a change it raises an error that names its rank.
            if changed.get(number) and not math.isnan(self.bounds[number][0]):
                if number in self.overwritten:
                    self.expect_overwrites(number)
                else:
                    found[number] = False
        return found

    def _note_bounds(self, numbers: list[int]) -> None:
        bounds = transfers.to_host(
            [torch.stack(local(self._params[at]).aminmax()) for at in numbers]
        )
        self.bounds.update(zip(numbers, (both.tolist() for both in bounds), strict=True))

    def _touched(self) -> list[int]:
        versions = map(private_api.version, self._params)
        return [at for at, version in enumerate(versions) if version != self._versions[at]]

    def _loaded_layers(self) -> list[int]:
        return [at for at, layer in enumerate(self._layers) if _loads[layer] != self._counts[at]]

    def state_dict(self) -> dict[str, Any]:
        """Return the state, with the edits that `replaced` has not reported yet."""
        return {
            "bounds": dict(self.bounds),
            "habits": dict(self.overwritten),
            "optimized": self.optimized,
            "values": self._values if self._sample.changed(self._values) else None,
            "touched": self._touched(),
            "loaded": self._loaded_layers(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a state, after the model; an empty one means that nothing was edited."""
        self._unseen = None
        self.accept()
        self.bounds, self.overwritten = dict(state.get("bounds", {})), dict(state.get("habits", {}))
        self.optimized = state.get("optimized", False)
        if state.get("values") is not None:
            self._values = state["values"].to(self._values)
        for number in state.get("touched", ()):
            self._versions[number] -= 1
        for number in state.get("loaded", ()):
            self._counts[number] -= 1
