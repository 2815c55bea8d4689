"""Follows the steps of the optimizers, to tell them from edits and to miss ``sync.step()``."""

import functools
import warnings
import weakref
from collections.abc import Sequence

import torch
from torch.optim import Optimizer

from paropt_hpc.torch import _private
from paropt_hpc.torch.periodic_sync.rounds import Rounds

_MAX_UNCOUNTED = 8  # more than the steps that a critic usually takes for one of its generator

# An optimizer reports to its latest watcher only, and does not keep it alive.
_watchers: weakref.WeakKeyDictionary[Optimizer, "weakref.ref[Steps]"] = weakref.WeakKeyDictionary()


class Steps:
    """Watches the optimizers of a rank that has peers."""

    def __init__(self, optimizers: Sequence[Optimizer], rounds: Rounds) -> None:
        self._rounds = rounds
        self._uncounted: dict[Optimizer, int] = {}
        self._warned = False
        hook = torch.compiler.disable(_report)  # a compiled step would trace it
        for optimizer in map(innermost, optimizers):
            if not _private.takes_step_hooks(optimizer):
                continue  # it only imitates an optimizer of PyTorch
            if optimizer not in _watchers:
                optimizer.register_step_pre_hook(functools.partial(hook, before=True))
                optimizer.register_step_post_hook(functools.partial(hook, before=False))
            _watchers[optimizer] = weakref.ref(self)

    def count(self) -> None:
        """Note a call of ``sync.step()``."""
        self._uncounted.clear()

    def warn_beyond(self, allowed: int) -> None:
        """Warn, once, if an optimizer has taken more steps than `allowed` since the last count."""
        steps = max(self._uncounted.values(), default=0)
        if steps > allowed and not self._warned:
            self._warned = True
            warnings.warn(
                f"the optimizer has taken {steps} steps without sync.step(), so the ranks train "
                "apart; call it after each optimizer.step()",
                RuntimeWarning,
                stacklevel=3,
            )

    def report(self, optimizer: Optimizer, before: bool) -> None:
        """Note the beginning or the end of a step."""
        edits = self._rounds.edits
        if before:
            edits.before_optimizer()
            self._rounds.notice_edits()
            self._rounds.leave_anchors()
            edits.accept()  # the step may call that of a base class, which reports again
        else:
            edits.after_optimizer(
                {param for group in optimizer.param_groups for param in group["params"]}
            )
            self._uncounted[optimizer] = self._uncounted.get(optimizer, 0) + 1
            self.warn_beyond(_MAX_UNCOUNTED)


def innermost(optimizer: Optimizer) -> Optimizer:
    """Return the optimizer inside the wrappers of frameworks."""
    inner = getattr(optimizer, "optimizer", None)
    return innermost(inner) if isinstance(inner, Optimizer) else optimizer


def _report(optimizer: Optimizer, *_: object, before: bool) -> None:
    if optimizer in _watchers and (steps := _watchers[optimizer]()) is not None:
        steps.report(optimizer, before)
