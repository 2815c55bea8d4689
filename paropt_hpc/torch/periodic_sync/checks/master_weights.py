"""Finds out whether an optimizer writes its own copy of the weights over what has arrived.

Right programs take arrivals back too: an arrival removes a part of a rank's own steps, which
momentum, unequal data or an oscillation then repeat. So that only raises a suspicion, which a
`_Probe` settles. A copy that is out of sight shows in steps far longer than the usual ones.
All entries count alike, since a loop may rightly overwrite or mask some of its parameters.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from paropt_hpc.torch.optimizers import innermost, is_zero, parameters_of
from paropt_hpc.torch.periodic_sync.parameter_edits import Edits
from paropt_hpc.torch.periodic_sync.tensor_consistency import FLOATS, address, local
from paropt_hpc.torch.private_api import takes_step_hooks

PROVEN = 2.0  # in place of a share, which is at most 1

_DEPTH = 6  # reaches the parameters of an optimizer inside another one
_SUSPECT = 0.5  # share of an arrival
_TRIALS = 3
_ERASED = 1 / 32  # of a weight: its distance from the value that it had before it was halved
_FAR = 4  # an arrival of so many steps' length is more than a step would undo by chance
_MIN_FAR = 8  # entries


class MasterWeights:
    """Judges the steps of one rank's optimizers; local."""

    def __init__(
        self, optimizers: Sequence[Optimizer], params: Sequence[Tensor], edits: Edits
    ) -> None:
        # ZeRO would broadcast the changed weight of a trial to ranks that do not take it back.
        self._optimizers = [
            one for one in map(innermost, optimizers) if takes_step_hooks(one) and not is_zero(one)
        ]
        self._param, self._edits = max(params, key=lambda one: one.numel()), edits
        self._trial: _Probe | None = None
        self._trials_left = _TRIALS
        self._is_suspect = self._is_proven = False

    def after_step(self) -> None:
        """End the last step's trial, and prepare the next one; call it before an arrival."""
        if trial := self._trial:
            trial.close()
            self._trials_left -= trial.has_run
            self._is_proven |= trial.has_overwritten
        self._trial = None
        if self._is_suspect and self._trials_left and not self._is_proven and self._holder:
            self._trial = _Probe(self._holder, self._param, self._edits)

    def share_undone(self, arrival: Tensor, step: Tensor, last_step: Tensor) -> Tensor:
        """Return the share of a far arrival that the next step has undone, `PROVEN`, or NaN."""
        shares = -step / arrival.where(arrival != 0, math.nan)
        if self._holder is None:
            # An entry that has rested, as while gradients accumulate, shows no usual length.
            is_far = (arrival.abs() > _FAR * last_step.abs()) & (last_step != 0)
            returned = is_far & ((shares - 1).abs() < 0.5)
            return (returned.sum() / is_far.sum()).where(is_far.sum() >= _MIN_FAR, math.nan)
        self._is_suspect = self._is_suspect or bool(shares.nanmedian() > _SUSPECT)
        return step.new_full((), PROVEN if self._is_proven else math.nan)

    @cached_property
    def _holder(self) -> Optimizer | None:
        """The optimizer that holds the values of the largest parameter, right after its step."""
        values = local(self._param)
        return next((one for one in self._optimizers if _copies(one, self._param, values)), None)


class _Probe:
    """Halves one weight during a step whose optimizer has not yet copied the last arrival.

    An optimizer that reads the parameters goes on from the halved weight. One that writes its copy
    over them returns to the old value. Either way, the weight only misses this step.
    """

    has_run = has_overwritten = False

    def __init__(self, optimizer: Optimizer, param: Tensor, edits: Edits) -> None:
        self._param, self._edits = param, edits
        self._before_arrival = local(param).clone()
        self._halved: tuple[tuple[Tensor, ...], Tensor] | None = None  # position and old value
        self._depth = 0  # the step may call that of a base class, which reports again
        self._handles = [
            optimizer.register_step_pre_hook(torch.compiler.disable(self._enter)),
            optimizer.register_step_post_hook(torch.compiler.disable(self._leave)),
        ]

    def close(self) -> None:
        for handle in self._handles:
            handle.remove()
        self._restore()  # if the step has raised

    def _enter(self, optimizer: Optimizer, *_: Any) -> None:
        self._depth += 1
        values = local(self._param)
        if self._depth > 1 or self.has_run or torch.equal(values, self._before_arrival):
            return
        self.has_run = True
        stale = set(map(id, _copies(optimizer, self._param, self._before_arrival)))
        # What an optimizer lists as a parameter gets arrivals of its own.
        if stale - set(map(id, parameters_of(optimizer))):
            position = torch.unravel_index(values.abs().argmax(), values.shape)
            self._halved = position, values[position].clone()
            values[position] /= 2
            self._edits.accept()

    def _leave(self, optimizer: Optimizer, *_: Any) -> None:
        self._depth -= 1
        if self._halved and not self._depth:
            (position, old), values = self._halved, local(self._param)
            is_erased = bool((values[position] - old).abs() < _ERASED * old.abs())
            self.has_overwritten = is_erased and bool(_copies(optimizer, self._param, values))
            self._restore()

    def _restore(self) -> None:
        if self._halved:
            (position, old), self._halved = self._halved, None
            local(self._param)[position] = old
            self._edits.accept()


def _copies(optimizer: Optimizer, param: Tensor, values: Tensor) -> list[Tensor]:
    """Return the other tensors of an optimizer that have these values of a parameter."""
    held = (one for one in _tensors(optimizer, _DEPTH) if one.shape == param.shape)
    others = (one for one in held if address(one) != address(param))
    return [one for one in others if torch.equal(local(one).to(values), values) and values.any()]


def _tensors(holder: object, depth: int) -> Iterator[Tensor]:
    if isinstance(holder, Optimizer):
        holder = vars(holder)
    if isinstance(holder, Mapping):
        holder = list(holder.values())
    if isinstance(holder, Tensor) and holder.dtype in FLOATS and holder.layout == torch.strided:
        yield holder
    elif isinstance(holder, list | tuple) and depth:
        for part in holder:
            yield from _tensors(part, depth - 1)
