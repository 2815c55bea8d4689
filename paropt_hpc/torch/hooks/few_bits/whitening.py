"""Shrinks the strongest directions of a matrix's gradient while it travels in few bits.

A few directions hold most of a gradient. Rounding spreads an error of their size over all others,
and Muon, which gives all directions equal weight, then follows that error. So the gradient is
multiplied on both sides by about the inverse root of its covariance, as in Shampoo [1]_, and the
mean by the inverse of that. Only the strongest directions are tracked, by subspace iteration [2]_
on the mean gradients. All ranks have those, so nothing more is sent.

References
----------
.. [1] V. Gupta, T. Koren and Y. Singer, "Shampoo: Preconditioned stochastic tensor optimization",
   ICML 2018.
.. [2] T. Vogels, S. Karimireddy and M. Jaggi, "PowerSGD: Practical low-rank gradient compression
   for distributed optimization", NeurIPS 2019.
"""

from contextlib import AbstractContextManager, nullcontext

import torch
from torch import Tensor

_DIRECTIONS = 16  # on each side
# Chosen by the error of Muon's update on recorded gradients, which is flat around these.
_RATE, _POWER = 0.2, 0.4
_MIN_SHARE = 1e-4  # of a direction's variance that the others count as having


class Whitener:
    """For the gradients of one parameter, as a matrix with a row for each of its first indices."""

    def __init__(self, shape: torch.Size, device: torch.device) -> None:
        self._shape = shape[0], shape[1:].numel()
        self._left, self._right = (_Side(n, device) for n in self._shape)

    def whiten(self, gradient: Tensor) -> None:
        """Transform a rank's gradient, in place."""
        matrix = gradient.view(self._shape)
        with in_float32(matrix):
            matrix.copy_(self._scaled(matrix.float(), 1))

    def restore(self, mean: Tensor) -> None:
        """Transform the mean of all ranks back, in place, and learn from it."""
        matrix = mean.view(self._shape)
        with in_float32(matrix):
            matrix.copy_(restored := self._scaled(matrix.float(), -1))
            norm = torch.linalg.vector_norm(restored)
            usable = norm.isfinite() & (norm > 0)  # nothing else may change the state
            unit = restored.div_(norm).nan_to_num_(0, 0, 0)
            self._right.learn(unit, usable)
            self._left.learn(unit.mT, usable)

    def tensors(self) -> list[Tensor]:
        """Return the state, without copies."""
        return [*self._left.state, *self._right.state]

    def _scaled(self, matrix: Tensor, power: int) -> Tensor:
        (left, by_left), (right, by_right) = (one.terms(power) for one in (self._left, self._right))
        matrix = torch.addmm(matrix, matrix @ right * by_right, right.mT)
        return matrix.addmm_(left * by_left, left.mT @ matrix)


def in_float32(matrix: Tensor) -> AbstractContextManager[object]:
    """Switch autocast off, under which a script may run its backward pass."""
    kind = matrix.device.type
    casts = torch.amp.is_autocast_available(kind) and torch.is_autocast_enabled(kind)
    return torch.autocast(kind, enabled=False) if casts else nullcontext()


class _Side:
    """The strongest directions among the rows of matrices, which have n columns."""

    def __init__(self, n: int, device: torch.device) -> None:
        generator, count = torch.Generator().manual_seed(0), min(_DIRECTIONS, n // 2)
        noise = torch.randn(n, count, generator=generator, dtype=torch.float32, device="cpu")
        basis = torch.linalg.qr(noise).Q
        scales, images, weight = basis.new_ones(count), torch.zeros_like(basis), basis.new_zeros(())
        # `images` is the running covariance times the basis, and `weight` its trace.
        self.state = [one.to(device) for one in (basis, scales, images, weight)]

    def terms(self, power: int) -> tuple[Tensor, Tensor]:
        """Return the basis, and by how much more than 1 each direction is multiplied."""
        basis, scales, *_ = self.state
        return basis, scales**power - 1

    def learn(self, unit: Tensor, usable: Tensor) -> None:
        """Take a step of subspace iteration with a matrix of norm 1."""
        basis, _, images, weight = self.state
        images = images.lerp(unit.mT @ (unit @ basis), _RATE)
        weight = weight * (1 - _RATE) + _RATE
        basis, triangle = torch.linalg.qr(images)
        variances = triangle.diagonal()
        # A column that is always zero must stay zero, whatever the rounding of QR.
        basis = torch.where(variances < 0, -basis, basis) * images.any(1, keepdim=True)
        others = (weight - variances.abs().sum()).clamp(min=1e-6) / (len(basis) - len(variances))
        scales = (others / variances.abs()).clamp_(_MIN_SHARE, 1) ** _POWER
        for old, new in zip(self.state, (basis, scales, images, weight), strict=True):
            old.copy_(torch.where(usable, new, old))
