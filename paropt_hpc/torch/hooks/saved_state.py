"""The residuals of a hook by parameter name, and its ``state_dict``.

``torch.distributed.checkpoint`` demands every key of a fresh state from the checkpoint, so one more
would lock out those that exist. Hence there is no key for the version, and the velocity of momentum
correction is the imaginary part of the residual: a real one loads into it with velocity 0.
"""

import logging
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor

from paropt_hpc.errors import DataError
from paropt_hpc.exchange import Sparse
from paropt_hpc.runs.formats import Format
from paropt_hpc.torch.hooks.parameter_groups import Part, Plan, Vectors, wide
from paropt_hpc.torch.private_api import keys_being_loaded

_log = logging.getLogger(__name__)

_FORMAT = Format("hook state")


class Residuals:
    """Keeps loaded vectors and counters until parts take them over, and then these parts."""

    def __init__(self, counters: dict[str, int], loaded: dict[str, Vectors]) -> None:
        self.counters, self.loaded = counters, loaded
        self._parts: dict[str, Part] = {}
        self._scale: float | None = None

    def of(self, name: str) -> Vectors:
        """Return the vectors of a parameter; no copies."""
        if (part := self._parts.get(name)) is None:
            return self.loaded.get(name, {})
        return {kind: vector[part.places[name]] for kind, vector in part.vectors().items()}

    def part_for(self, gradients: Mapping[str, Tensor], make: Callable[[], Sparse]) -> Part:
        """Return the part of exactly these parameters; if there is none, move them to a new one."""
        part, *others = {self._parts.get(name) for name in gradients}
        if part is None or others or len(part.places) != len(gradients):
            part = Part(make(), gradients)
            part.take_over(self.counters, {name: self.of(name) for name in gradients})
            for name in gradients:
                self._parts[name] = part
                self.loaded.pop(name, None)
        return part

    def update(self, scale: float) -> None:
        """Between two steps, read the counters, and follow a change of the loss scale."""
        for part in self._parts.values():
            if not part.exchange.sent_whole:
                self.counters = part.exchange.compressor.counters()
                break
        if self._scale and scale != self._scale:
            for name in [*self._parts, *self.loaded]:
                for vector in self.of(name).values():
                    vector.mul_(scale / self._scale)
        self._scale = scale


def tensors(residuals: Residuals, plan: Plan, *, momentum: bool) -> dict[str, torch.Tensor]:
    """Return the tensor of each parameter."""
    found = {}
    for name, param in plan.trained.items():
        kept, dtype = residuals.of(name), wide(param.dtype)
        vectors = [
            kept[kind].to(param.device, dtype).view(param.shape)
            if kind in kept
            else param.new_zeros(param.shape, dtype=dtype)
            for kind in (["residual", "velocity"] if momentum else ["residual"])
        ]
        found[name] = torch.complex(*vectors) if momentum else vectors[0]
    return found


def has_counters(plan: Plan, rank: int) -> bool | None:
    """Return whether the checkpoint that PyTorch is loading has counters; None if that is unknown.

    One from before the first step may lack them, and PyTorch has no optional keys.
    """
    keys, tensor = keys_being_loaded(), f"rank{rank}.{next(iter(plan.trained))}"
    hooks = [key.removesuffix(tensor) for key in keys if key.endswith(tensor)]
    found = {f"{hook}counters.draws" in keys for hook in hooks}
    return found.pop() if len(found) == 1 else None


def read(state: dict[str, Any], rank: int, source: str) -> Residuals:
    """Return a copy of what a state has for a rank."""
    state = _FORMAT.read(state, source)
    if not {"counters", f"rank{rank}"} <= state.keys():
        raise DataError(
            f"{source} must have counters and rank{rank}, got {list(state)[:5]}; every rank must "
            "save and load its own"
        )
    loaded = {}
    for name, tensor in state[f"rank{rank}"].items():
        flat = tensor.flatten().clone()
        loaded[name] = {"residual": flat.real} | (
            {"velocity": flat.imag} if flat.is_complex() else {}
        )
    return Residuals(dict(state["counters"]), loaded)


def check(residuals: Residuals, plan: Plan) -> None:
    """Raise DataError if loaded residuals do not fit the model."""
    for name, vectors in residuals.loaded.items():
        if name in plan.trained and (saved := len(vectors["residual"])) != plan.entries([name]):
            raise DataError(
                f"{name} has {plan.entries([name])} entries, but {saved} in the state of the hook; "
                "load the state of this model"
            )
    if unknown := sorted(residuals.loaded.keys() - plan.names.values()):
        _log.warning(
            "the hook ignores %d loaded residuals of parameters that the model lacks, such as %s",
            len(unknown),
            unknown[0],
        )
