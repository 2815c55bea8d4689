"""Which optimizers belong to an earlier stage of a script, so that no step waits for them."""

import weakref
from collections.abc import Iterable

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from paropt_hpc.torch.periodic_sync.edits import UnpicklesAsNothing


class Stages:
    """An optimizer retires when another is prepared after it has been used.

    It returns with its next step. Unless the new one has taken its parameters over, it returns
    already when its model runs: an exchange must not change weights that a backward pass needs.
    """

    def __init__(self) -> None:
        self._used: set[Optimizer] = set()
        self._replaced: set[Optimizer] = set()
        self._idle: set[Optimizer] = set()

    def add(self, models: Iterable[nn.Module], optimizers: Iterable[Optimizer]) -> None:
        """Note what the framework has prepared."""
        for model in models:
            model.register_forward_pre_hook(_Wakes(self))
        if new := set().union(*map(_parameters, set(optimizers) - self._used)):
            self._replaced |= {one for one in self._used if _parameters(one) & new}
            self._idle = self._used - self._replaced

    def note_step(self, optimizer: Optimizer) -> None:
        """Note that an optimizer is in use."""
        self._used.add(optimizer)
        self._replaced.discard(optimizer)
        self._idle.discard(optimizer)

    def note_forward(self, model: nn.Module) -> None:
        """Note that a model runs with gradients."""
        if self._idle:
            params = set(model.parameters())
            self._idle = {one for one in self._idle if not _parameters(one) & params}

    def retired(self) -> set[Optimizer]:
        """Return the optimizers that a step does not wait for."""
        return self._replaced | self._idle


class _Wakes(UnpicklesAsNothing):
    def __init__(self, stages: Stages) -> None:
        self._stages = weakref.ref(stages)
        self._eagerly = torch.compiler.disable(self._note)  # a compiled model would trace it

    def __call__(self, model: nn.Module, _: object) -> None:
        self._eagerly(model)

    def _note(self, model: nn.Module) -> None:
        if torch.is_grad_enabled() and (stages := self._stages()) is not None:
            stages.note_forward(model)


def _parameters(optimizer: Optimizer) -> set[Tensor]:
    return {param for group in optimizer.param_groups for param in group["params"]}
