"""Shrinks the strongest directions of a matrix's gradient while it travels in few bits.

A few directions hold most of a gradient. Rounding spreads an error of their size over all others,
and Muon, which gives all directions equal weight, then follows that error. So the gradient is
multiplied on both sides by about the inverse root of its covariance, as in Shampoo [1]_, and the
mean by the inverse of that. Only the strongest directions are tracked, by subspace iteration [2]_
on the mean gradients. All ranks have those, so nothing more is sent; but they must compute bitwise
identical bases, since each restores the mean by its own, and a difference would grow.

References
----------
.. [1] V. Gupta, T. Koren and Y. Singer, "Shampoo: Preconditioned stochastic tensor optimization",
   ICML 2018.
.. [2] T. Vogels, S. Karimireddy and M. Jaggi, "PowerSGD: Practical low-rank gradient compression
   for distributed optimization", NeurIPS 2019.
"""

import numpy as np
import torch
from torch import Tensor

from paropt_hpc.exchange.low_rank.operations import Operations
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.subspace import random_basis

_DIRECTIONS, _RATE = 16, 0.2  # on each side; the weight of a step in the running covariance
_MIN_SHARE = 1e-4  # of a direction's variance that the others count as having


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
