"""Shrinks the strongest directions in the gradients of Muon's matrices while they are quantized.

A few directions hold most of a gradient. Rounding spreads an error of their size over all others,
and Muon, which gives all directions equal weight, then follows that error. So the gradient is
multiplied on both sides by about the inverse root of its covariance, as in Shampoo [1]_, and the
mean by the inverse of that. Only the strongest directions are tracked, by subspace iteration [2]_
on the mean gradients. All ranks have those, so nothing more is sent; but they must compute bitwise
identical bases, since each restores the mean by its own, and a difference would grow.

``compress_gradients`` starts whitening automatically in the second step. It covers the matrices of
any optimizer with "Muon" in its class name, except for parameter groups marked as not using Muon.
It costs twelve thin matrix products and two QR decompositions per matrix and step.

References
----------
.. [1] V. Gupta, T. Koren and Y. Singer, "Shampoo: Preconditioned stochastic tensor optimization",
   ICML 2018.
.. [2] T. Vogels, S. Karimireddy and M. Jaggi, "PowerSGD: Practical low-rank gradient compression
   for distributed optimization", NeurIPS 2019.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from paropt_hpc.exchange.low_rank.numpy_backend import Operations
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.subspace import random_basis
from paropt_hpc.torch.compression import optimizer_hooks

_DIRECTIONS, _RATE = 16, 0.2  # on each side; the weight of a step in the running covariance
_MIN_SHARE = 1e-4  # of a direction's variance that the others count as having

_LAST_STEP = 64  # a scaler or accumulation may put off the first step of the optimizers until then
_MIN_SIDE = 4


class Whitener:
    """For the gradients of one parameter, as a matrix with a row for each of its first indices."""

    def __init__(self, shape: torch.Size, ops: Operations) -> None:
        self._shape, self._ops = (shape[0], shape[1:].numel()), ops
        self._left, self._right = (_Side(n, ops) for n in self._shape)

    @np.errstate(all="ignore")
    def whiten(self, gradient: Tensor) -> None:
        """Transform a rank's gradient, in place."""
        self._scale(gradient, self._left.scales, self._right.scales)

    @np.errstate(all="ignore")
    def restore(self, mean: Tensor) -> None:
        """Transform the mean of all ranks back, in place, and learn from it."""
        ops, x = self._ops, self._scale(mean, 1 / self._left.scales, 1 / self._right.scales)
        energy = ops.total(ops.total(x * x).T)[0]
        self._right.learn(x, energy)
        self._left.learn(x.T, energy)

    def tensors(self) -> list[Tensor]:
        """Return the state, without copies."""
        state = *self._left.state, *self._right.state
        return [one if isinstance(one, Tensor) else torch.from_numpy(one) for one in state]

    def _scale(self, gradient: Tensor, by_left: Array, by_right: Array) -> Array:
        product, left, right = self._ops.product, self._left.basis, self._right.basis
        x = self._ops.placed(wide := gradient.float()).reshape(self._shape)
        x += product(product(x, right.T) * (by_right - 1), right)
        x += product(left.T * (by_left - 1), product(left, x))
        gradient.copy_(wide)
        return x


class _Side:
    """The dominant subspace of the rows of matrices, which have n columns."""

    def __init__(self, n: int, ops: Operations) -> None:
        self._ops, rank = ops, min(_DIRECTIONS, n // 2)
        self.basis, self.scales = ops.placed(random_basis(rank, n)), ops.zeros(rank) + 1
        # The basis times the running covariance, and the trace of that covariance.
        self._images, self._trace = ops.zeros((rank, n)), ops.zeros(1)
        self.state = self.basis.T, self.scales, self._images.T, self._trace.reshape(())

    def learn(self, x: Array, energy: Array) -> None:
        """Take a step of subspace iteration, unless the matrix is zero or not finite."""
        ops, xp, (rank, n) = self._ops, self._ops.xp, self.basis.shape
        images = xp.nan_to_num(ops.product(ops.product(self.basis, x.T), x) / energy)
        images = self._images + _RATE * (images - self._images)
        trace = self._trace * (1 - _RATE) + _RATE
        basis, variances = ops.orthonormalize(images)
        basis *= images.any(0)  # a column that is always zero must stay so, whatever the rounding
        others = (trace - ops.total(variances.T)[0]).clip(1e-6, None) / float(n - rank)
        # Muon's error is least near the power 0.4. Unlike pow, roots round alike on all machines.
        root = xp.sqrt(xp.sqrt((others / variances[:, 0]).clip(_MIN_SHARE, 1)))
        scales = root * xp.sqrt(root * xp.sqrt(xp.sqrt(root)))
        usable, state = xp.isfinite(energy) & (energy > 0), (self.basis, self.scales, self._images)
        for old, new in zip((*state, self._trace), (basis, scales, images, trace), strict=True):
            old[:] = xp.where(usable, new, old)


class MuonMatrices:
    """Finds the matrices of a model that Muon trains, and keeps `whiteners` by their names.

    `compress_gradients` is not shown the optimizers, which may not exist yet. So this watches all
    of them until the first has stepped.
    """

    def __init__(self, params: Mapping[str, Tensor], ops: Operations) -> None:
        self._ops = ops
        self._params = {name: one for name, one in params.items() if _is_matrix(one)}
        self._names = {one: name for name, one in self._params.items()}
        self._seen: dict[str, bool] | None = None  # None once the ranks have decided
        self.whiteners: dict[str, Whitener] = {}
        self.load_state_dict({})
        optimizer_hooks.register(self)

    @property
    def is_searching(self) -> bool:
        """Whether matrices may still get a whitener."""
        return self._seen is not None

    @property
    def has_any(self) -> bool:
        """Whether there are whiteners, or this rank has seen matrices that will get one."""
        return bool(self.whiteners) or any((self._seen or {}).values())

    def begin_step(self, largest_of_ranks: Callable[[Sequence[float]], Sequence[float]]) -> None:
        """Count a step; in the second, or a later power of two, the ranks pool what they saw."""
        if self._seen is None:
            return
        self._steps += 1
        if self._steps > 1 and self._steps.bit_count() == 1:
            found = largest_of_ranks([self._seen.get(name, -1) for name in self._params])
            if max(found) >= 0 or self._steps == _LAST_STEP:
                names = [name for name, one in zip(self._params, found, strict=True) if one > 0]
                self._decide(names)

    def note(self, optimizer: Optimizer) -> None:
        """Note which matrices an optimizer trains, and whether by Muon."""
        if (seen := self._seen) is None:
            return
        for group in optimizer.param_groups:
            for name in filter(None, map(self._names.get, group["params"])):
                seen[name] = seen.get(name, False) or optimizer_hooks.is_muon(optimizer, group)

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of the state, on the host."""
        whiteners = {
            name: [tensor.to("cpu", copy=True) for tensor in one.tensors()]
            for name, one in self.whiteners.items()
        }
        seen = None if self._seen is None else dict(self._seen)
        return {"steps": self._steps, "seen": seen, "whiteners": whiteners}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a state; with an empty one the search begins again."""
        self._decide([name for name in state.get("whiteners", ()) if name in self._params])
        for name, one in self.whiteners.items():
            for own, saved in zip(one.tensors(), state["whiteners"][name], strict=True):
                if own.shape == saved.shape:  # else the model has changed
                    own.copy_(saved)
        self._steps: int = state.get("steps", 0)
        if self._params and (seen := state.get("seen", {})) is not None:
            self._seen = dict(seen)

    def _decide(self, names: list[str]) -> None:
        self._seen = None
        self.whiteners = {name: Whitener(self._params[name].shape, self._ops) for name in names}


def _is_matrix(param: Tensor) -> bool:
    return param.ndim > 1 and min(len(param), param.shape[1:].numel()) >= _MIN_SIDE
