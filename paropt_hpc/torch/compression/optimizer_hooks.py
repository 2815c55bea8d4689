"""Shows the steps of all optimizers to observers: `compress_gradients` is given none."""

import functools
import inspect
import weakref
from collections.abc import Callable
from typing import Any, Protocol

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from paropt_hpc.torch.private_api import follow_step_pre_hooks


class Observer(Protocol):
    """Wants to know of the steps of optimizers."""

    def note(self, optimizer: Optimizer) -> Callable[[], None] | None:
        """Note that an optimizer, of any model, begins a step.

        A returned function is called at once, and again after each call of the step's closure,
        in which Lightning computes and clips the gradients.
        """


_observers: weakref.WeakSet[Observer] = weakref.WeakSet()


def register(observer: Observer) -> None:
    """Show all later steps to an observer, for as long as it lives."""
    _install_hook()
    _observers.add(observer)


def is_muon(optimizer: Optimizer, group: dict[str, Any]) -> bool:
    """Go by the name of the class; one that also holds AdamW says which groups are Muon's."""
    if not _is_called("muon", optimizer):
        return False
    return bool(group.get("use_muon", True)) and group.get("algorithm", "muon") == "muon"


def is_lbfgs(optimizer: Optimizer) -> bool:
    """Go by the name of the class."""
    return _is_called("bfgs", optimizer)


def _is_called(word: str, optimizer: Optimizer) -> bool:
    return any(word in kind.__name__.lower() for kind in type(optimizer).__mro__)


@functools.cache
def _install_hook() -> None:
    last = torch.compiler.disable(_before_step)

    def first(optimizer: Optimizer, *call: Any) -> Any:
        # The optimizer's own hooks may clip the gradients.
        return None if follow_step_pre_hooks(optimizer, last) else _before_step(optimizer, *call)

    register_optimizer_step_pre_hook(torch.compiler.disable(first))


def _before_step(
    optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    for observer in list(_observers):
        if call := observer.note(optimizer):
            call()
            if kwargs.get("closure") is not None:
                kwargs = kwargs | {"closure": _followed_by(kwargs["closure"], call)}
            elif len(args) == 2 and callable(args[1]) and _takes_closure(optimizer):
                args = optimizer, _followed_by(args[1], call)
    return args, kwargs


def _takes_closure(optimizer: Optimizer) -> bool:
    return list(inspect.signature(type(optimizer).step).parameters)[1:2] == ["closure"]


def _followed_by(closure: Callable[..., Any], call: Callable[[], None]) -> Callable[..., Any]:
    @functools.wraps(closure)
    def both(*args: Any, **kwargs: Any) -> Any:
        loss = closure(*args, **kwargs)
        uncompiled()
        return loss

    uncompiled = torch.compiler.disable(call)
    return both
