"""Follows the steps of the optimizers, to tell them from edits and to miss ``sync.step()``."""

import contextlib
import functools
import weakref
from collections.abc import Sequence

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from paropt_hpc.torch import private_api
from paropt_hpc.torch.optimizers import innermost, parameters_of
from paropt_hpc.torch.periodic_sync.checks.watchdog import Watchdog
from paropt_hpc.torch.periodic_sync.parameter_edits import UnpicklesAsNothing
from paropt_hpc.torch.periodic_sync.rounds import Rounds
from paropt_hpc.torch.periodic_sync.tensor_consistency import is_capturing

# An optimizer reports to its latest watcher only, and does not keep it alive.
_watchers = weakref.WeakKeyDictionary[Optimizer, "weakref.ref[StepHooks]"]()


class StepHooks:
    """Watches the optimizers of a rank whose replica group has peers; not every rank has rounds."""

    def __init__(
        self,
        models: Sequence[nn.Module],
        optimizers: Sequence[Optimizer],
        rounds: Rounds | None,
        watchdog: Watchdog,
    ) -> None:
        self.rounds, self.watchdog = rounds, watchdog
        hook = torch.compiler.disable(_report)  # a compiled step would trace it
        for optimizer in map(innermost, optimizers):
            if not private_api.takes_step_hooks(optimizer):
                continue  # it only imitates an optimizer of PyTorch
            if optimizer not in _watchers:
                optimizer.register_step_pre_hook(functools.partial(hook, before=True))
                optimizer.register_step_post_hook(functools.partial(hook, before=False))
            _watchers[optimizer] = weakref.ref(self)
        looks = rounds is not None and self._looks_in_forward_passes(rounds)
        self._models = models if looks else []
        self._handles: list[RemovableHandle] = []
        weakref.finalize(self, _remove, self._handles)
        self.watch_forward_passes(True)

    @staticmethod
    def _looks_in_forward_passes(rounds: Rounds) -> bool:
        """Only a device needs that; FSDP2 then has other parameters than ours."""
        return rounds.edits.on_device and not rounds.replica.sharded

    def watch_forward_passes(self, trains: bool) -> None:
        """Keep a hook on the models only while they train; TorchScript could not export it."""
        if not trains:
            _remove(self._handles)
        elif not self._handles:
            for model in self._models:
                with contextlib.suppress(RuntimeError):  # TorchScript takes no hooks
                    self._handles.append(model.register_forward_pre_hook(_BeforeForward(self)))

    def report(self, optimizer: Optimizer, before: bool) -> None:
        """Note the beginning or the end of a step."""
        params = parameters_of(optimizer)
        if params and is_capturing(params[0]):
            if self.rounds:  # no hook runs when a CUDA graph replays the step
                self.rounds.edits.expect_no_optimizer()
        elif before:
            if self.rounds:
                self.rounds.before_optimizer()
        else:
            if self.rounds:
                self.rounds.edits.after_optimizer(set(params))
            self.watchdog.after_step(optimizer)


def _report(optimizer: Optimizer, *_: object, before: bool) -> None:
    if optimizer in _watchers and (steps := _watchers[optimizer]()) is not None:
        steps.report(optimizer, before)


def _remove(handles: list[RemovableHandle]) -> None:
    while handles:
        handles.pop().remove()


class _BeforeForward(UnpicklesAsNothing):
    """Looks for edits on a device now, while its queue is empty, and not in the optimizer."""

    def __init__(self, steps: StepHooks) -> None:
        self._steps = weakref.ref(steps)

    def __call__(self, *_: object) -> None:
        if not torch.compiler.is_compiling() and torch.is_grad_enabled():
            steps = self._steps()
            if steps and steps.rounds and not is_capturing(steps.rounds.replica.params[0]):
                with torch.no_grad():
                    steps.rounds.look_for_edits()
