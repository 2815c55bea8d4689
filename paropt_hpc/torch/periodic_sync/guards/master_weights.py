"""Measures whether an optimizer writes its own copy of the weights over what has arrived.

Right programs take arrivals back too: an arrival removes a part of a rank's own steps, which
momentum, unequal data or an oscillation then repeat. But their steps keep the usual length. All
entries count alike, since a loop may rightly overwrite or mask some of its parameters.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property

import torch
from torch import Tensor
from torch.optim import Optimizer

from paropt_hpc.torch.periodic_sync.tensors import FLOATS, address, local

_DEPTH = 6  # reaches the parameters of an optimizer inside another one
_FAR = 4  # an arrival of so many steps' length is more than a step would undo by chance
_MIN_FAR = 8  # entries


class MasterWeights:
    """Judges steps by a sample of the parameters."""

    def __init__(self, optimizers: Sequence[Optimizer], params: Sequence[Tensor]) -> None:
        self._optimizers = optimizers
        self._param = max(params, key=lambda one: one.numel())

    def share_undone(
        self, arrival: Tensor, step: Tensor, last_step: Tensor, local_steps: int
    ) -> Tensor:
        """Return how much of an arrival the next step has undone; NaN if that cannot be told."""
        nonzero = arrival.where(arrival != 0, math.nan)
        shares = -step / nonzero
        if not self._has_copy:  # it may be out of sight, so only strong evidence counts
            is_far = arrival.abs() > _FAR * last_step.abs()
            returned = is_far & ((shares - 1).abs() < 0.5)
            return (returned.sum() / is_far.sum()).where(is_far.sum() >= _MIN_FAR, math.nan)
        if local_steps == 1:  # the last step has followed an arrival too
            return shares.nanmedian()
        return shares.nanmedian().minimum((shares + last_step / nonzero).nanmedian())

    @cached_property
    def _has_copy(self) -> bool:
        """Whether an optimizer holds the values of the largest parameter, right after its step."""
        param, values = self._param, local(self._param).detach()
        held = (one for one in _tensors(self._optimizers, _DEPTH) if one.shape == param.shape)
        copies = (local(one).to(values) for one in held if address(one) != address(param))
        return any(torch.equal(one, values) and values.any() for one in copies)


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
