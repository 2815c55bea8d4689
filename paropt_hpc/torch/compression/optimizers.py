"""Shows the steps of all optimizers to those who watch: `compress_gradients` is given none."""

import functools
import weakref
from typing import Any, Protocol

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook


class Watcher(Protocol):
    """Wants to know of the steps of optimizers."""

    def note(self, optimizer: Optimizer) -> None:
        """Note that an optimizer, of any model, begins a step."""


_watchers: weakref.WeakSet[Watcher] = weakref.WeakSet()


def watch(watcher: Watcher) -> None:
    """Show all later steps to a watcher, for as long as it lives."""
    _install_hook()
    _watchers.add(watcher)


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
    register_optimizer_step_pre_hook(torch.compiler.disable(_before_step))


def _before_step(optimizer: Optimizer, *_: object) -> None:
    for watcher in list(_watchers):
        watcher.note(optimizer)
