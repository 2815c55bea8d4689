"""The ``state_dict`` of a hook: the counters, and a tensor for each parameter of a rank.

``torch.distributed.checkpoint`` demands every key of a fresh state from the checkpoint, so one more
would lock out those that exist. Hence there is no key for the version, and the velocity of momentum
correction is the imaginary part of the residual: a real one loads into it with velocity 0.
"""

import logging
from typing import Any

import torch

from paropt_hpc.errors import DataError
from paropt_hpc.runs.formats import Format
from paropt_hpc.torch._private import keys_being_loaded
from paropt_hpc.torch.hooks.part import wide
from paropt_hpc.torch.hooks.plan import Plan
from paropt_hpc.torch.hooks.residuals import Residuals

_log = logging.getLogger(__name__)

_FORMAT = Format("hook state")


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
