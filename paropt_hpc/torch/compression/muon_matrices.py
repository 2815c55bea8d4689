"""Finds the matrices that Muon trains, and keeps a `Whitener` for each.

`compress_gradients` is not shown the optimizers, which may not exist yet. So it watches all of
them until the first has stepped.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from paropt_hpc.exchange.low_rank.operations import Operations
from paropt_hpc.torch.compression import optimizers
from paropt_hpc.torch.compression.whitening import Whitener

_LAST_STEP = 64  # a scaler or accumulation may put off the first step of the optimizers until then
_MIN_SIDE = 4


class MuonMatrices:
    """Of the parameters of one model, by name.

    Attributes
    ----------
    whiteners : dict
    """

    def __init__(self, params: Mapping[str, Tensor], ops: Operations) -> None:
        self._ops = ops
        self._params = {name: one for name, one in params.items() if _is_matrix(one)}
        self._names = {one: name for name, one in self._params.items()}
        self._seen: dict[str, bool] | None = None  # None once the ranks have decided
        self.whiteners: dict[str, Whitener] = {}
        self.load_state_dict({})
        optimizers.watch(self)

    @property
    def is_searching(self) -> bool:
        """Whether matrices may still get a whitener."""
        return self._seen is not None

    @property
    def has_any(self) -> bool:
        """Whether there are whiteners, or this rank has seen matrices that will get one."""
        return bool(self.whiteners) or any((self._seen or {}).values())

    def begin_step(self, largest_of_ranks: Callable[[Sequence[float]], Sequence[float]]) -> None:
        """Count a step; in the second, or a later power of two, the ranks pool what they saw."""
        if self._seen is None:
            return
        self._steps += 1
        if self._steps > 1 and self._steps.bit_count() == 1:
            found = largest_of_ranks([self._seen.get(name, -1) for name in self._params])
            if max(found) >= 0 or self._steps == _LAST_STEP:
                self._decide(
                    [name for name, one in zip(self._params, found, strict=True) if one > 0]
                )

    def note(self, optimizer: Optimizer) -> None:
        """Note which matrices an optimizer trains, and whether by Muon."""
        if (seen := self._seen) is None:
            return
        for group in optimizer.param_groups:
            for name in filter(None, map(self._names.get, group["params"])):
                seen[name] = seen.get(name, False) or optimizers.is_muon(optimizer, group)

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of the state, on the host."""
        whiteners = {
            name: [tensor.to("cpu", copy=True) for tensor in one.tensors()]
            for name, one in self.whiteners.items()
        }
        seen = None if self._seen is None else dict(self._seen)
        return {"steps": self._steps, "seen": seen, "whiteners": whiteners}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a state; with an empty one the search begins again."""
        self._decide([name for name in state.get("whiteners", ()) if name in self._params])
        for name, one in self.whiteners.items():
            for own, saved in zip(one.tensors(), state["whiteners"][name], strict=True):
                if own.shape == saved.shape:  # else the model has changed
                    own.copy_(saved)
        self._steps: int = state.get("steps", 0)
        if self._params and (seen := state.get("seen", {})) is not None:
            self._seen = dict(seen)

    def _decide(self, names: list[str]) -> None:
        self._seen = None
        self.whiteners = {name: Whitener(self._params[name].shape, self._ops) for name in names}


def _is_matrix(param: Tensor) -> bool:
    return param.ndim > 1 and min(len(param), param.shape[1:].numel()) >= _MIN_SIDE
