"""The optimizers in a record: their groups in one list, their states by the parameters' names.

PyTorch's ``get_state_dict`` has this form too, but lets an optimizer without a state take a step.
A state of another form is stored whole.
"""

import contextlib
import copy
import functools
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from paropt_hpc._util.nested import converted, rekeyed
from paropt_hpc.errors import DataError
from paropt_hpc.torch.optimizers import innermost, is_zero, parameters_of, state_of
from paropt_hpc.torch.periodic_sync.model_tensors import Replica
from paropt_hpc.torch.periodic_sync.state.model import named_parameters, sharded_like
from paropt_hpc.torch.periodic_sync.tensor_consistency import local

_PARAMETER = "parameter"


class OptimizerState:
    """Saves and restores any optimizers."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica

    def collect(self) -> dict[str, Any]:
        """Return the state of all optimizers, without copies of tensors."""
        found: dict[str, Any] = {"state": {}, "param_groups": [], "others": []}
        for optimizer, params in self._named():
            own = state_of(optimizer)
            if not _has_usual_form(own, len(params)):
                found["param_groups"] += [{"params": one} for one in _groups(optimizer, params)]
                found["others"].append({"whole": _portable(own, params)})
                continue
            own = converted(own, DTensor, local)
            groups = own.pop("param_groups")
            names = dict(
                zip((key for group in groups for key in group["params"]), params, strict=True)
            )
            found["param_groups"] += [
                group | {"params": [names[key] for key in group["params"]]} for group in groups
            ]
            found["state"] |= {
                name: own["state"].pop(key) for key, name in names.items() if key in own["state"]
            }
            found["others"].append(own)
        return found

    def check(self, saved: dict[str, Any]) -> None:
        """Raise DataError unless the saved optimizers had the same groups of parameters."""
        then = [sorted(group["params"]) for group in saved["param_groups"]]
        now = [sorted(names) for pair in self._named() for names in _groups(*pair)]
        if then != now:
            raise DataError(
                f"the checkpoint has optimizers for groups of {[*map(len, then)]} parameters, and "
                f"these are for others, {[*map(len, now)]}; create them as when it was saved"
            )

    def restore(self, saved: dict[str, Any]) -> None:
        """Give the optimizers copies of a saved state."""
        saved = copy.deepcopy(saved)
        groups, others = iter(saved["param_groups"]), iter(saved.get("others", ()))
        for optimizer, params in self._named():
            own: dict[str, Any] = next(others, {"state": {}})
            numbers = iter(range(len(params)))
            own["param_groups"] = [
                next(groups) | {"params": [next(numbers) for _ in group["params"]]}
                for group in optimizer.param_groups
            ]
            if "state" not in own:
                optimizer.load_state_dict(_with_parameters(own["whole"], params))
                continue
            for number, (name, param) in enumerate(params.items()):
                if name in saved["state"]:
                    shard = functools.partial(sharded_like, like=param)
                    own["state"][number] = converted(saved["state"][name], Tensor, shard)
            usual = _has_usual_form(state_of(optimizer), len(params))
            target = optimizer if usual else innermost(optimizer)  # frameworks saved that alone
            target.load_state_dict(own)
            for number, param in enumerate(params.values()):
                _undo_casts(target.state.get(param) or {}, own["state"].get(number) or {})

    def are_sharded(self) -> bool:
        """Return whether a rank has the state of some parameters only."""
        return any(map(is_zero, self._replica.optimizers))

    @functools.cached_property
    def slots(self) -> dict[str, dict[str, Any]]:
        """For each trained parameter, the state that a first step makes, with meta tensors."""
        found, trained = {}, set(self._replica.params)
        for optimizer, params in self._named():
            names = {param: name for name, param in params.items()}
            for group in optimizer.param_groups:
                probe = functools.cache(
                    functools.partial(_first_state, innermost(optimizer), group)
                )
                for param in (param for param in group["params"] if param in trained):
                    found[names[param]] = probe(local(param).shape, param.dtype, param.device)
        return found

    def _named(self) -> list[tuple[Optimizer, dict[str, Tensor]]]:
        """Return each optimizer with its parameters, under names that no other one has."""
        names = {
            param: name for name, param in reversed(named_parameters(self._replica.model).items())
        }
        found = []
        for optimizer in self._replica.optimizers:
            own = {}
            for param in parameters_of(optimizer):
                own[names.setdefault(param, f"#{len(names)}")] = param
                names[param] += "#"
            found.append((optimizer, own))
        return found


def _has_usual_form(state: Any, params: int) -> bool:
    if not (isinstance(state, dict) and isinstance(state.get("state"), dict)):
        return False
    return sum(len(group.get("params", ())) for group in state.get("param_groups", ())) == params


def _groups(optimizer: Optimizer, params: dict[str, Tensor]) -> list[list[str]]:
    names = iter(params)
    return [[next(names) for _ in group["params"]] for group in optimizer.param_groups]


def _portable(state: Any, params: dict[str, Tensor]) -> Any:
    """Return a state of any form with plain dictionaries, and names where parameters are keys."""
    if any(isinstance(param, DTensor) for param in params.values()):
        raise TypeError("its state has a form of its own, so its shards cannot be identified")
    names = {id(param): (_PARAMETER, name) for name, param in params.items()}
    return rekeyed(state, lambda key: names.get(id(key), key))


def _with_parameters(state: Any, params: dict[str, Tensor]) -> Any:
    keys = {(_PARAMETER, name): param for name, param in params.items()}
    return rekeyed(state, lambda key: keys.get(key, key))


def _undo_casts(loaded: dict[str, Any], saved: dict[str, Any]) -> None:
    """PyTorch casts a state to the dtype of its parameter, which rounds a wider one."""
    for key, value in saved.items():
        cast = loaded.get(key)
        if isinstance(value, Tensor) and isinstance(cast, Tensor) and cast.dtype != value.dtype:
            loaded[key] = value.to(cast.device)


def _first_state(
    optimizer: Optimizer,
    group: dict[str, Any],
    shape: torch.Size,
    dtype: torch.dtype,
    device: torch.device,
) -> dict[str, Any]:
    """Let a stand-in of the optimizer, which shares nothing with it, step on one parameter."""
    param = torch.zeros(shape, dtype=dtype, device=device, requires_grad=True)
    param.grad = torch.zeros_like(param)
    plain = (bool, int, float, str, type(None))
    # One that needs a closure or sparse gradients fails; `layout` then stores its state whole.
    with (
        contextlib.suppress(Exception),
        torch.random.fork_rng([device] if device.type == "cuda" else []),
    ):
        stand_in = object.__new__(type(optimizer))
        vars(stand_in).update(
            {key: one for key, one in vars(optimizer).items() if isinstance(one, plain)}
        )
        settings = copy.deepcopy({key: one for key, one in group.items() if key != "params"})
        Optimizer.__init__(stand_in, [settings | {"params": [param]}], dict(optimizer.defaults))
        stand_in.step()
        return converted(stand_in.state[param], Tensor, lambda tensor: tensor.to("meta"))
    return {}
