"""The matrices of one shape: their units, their sharp directions, and their residual.

Every array has the matrices along its first axis. Only operations that NumPy and PyTorch share are
used, and none depends on a value, so the host never waits for a GPU.
"""

from collections.abc import Sequence

import numpy as np

from paropt_hpc.exchange.top_k.passes import TopKPasses
from paropt_hpc.exchange.top_k.plan import Stack
from paropt_hpc.kernels import rng
from paropt_hpc.kernels.arrays import Array

IDLE_STEPS = 32  # without a gradient on any rank, after which a row or a column gets none
_PATTERN_RATE, _DIRECTIONS_RATE = 0.05, 0.2  # weights of a step in the running means
_FLOOR = 0.1  # of a pattern, whose mean is 1
_SUDDEN, _FADING = 4.0, 0.9  # a fall of the gradient that is a new phase; its peak fades by a step
_MAX_CHANGE, _MAX_LEVEL = 2.0**20, 2.0**100  # keep the ratios of units finite


class Side:
    """The rows or the columns of some matrices; equal on all ranks.

    Attributes
    ----------
    pattern : array, shape (matrices, n)
        The running magnitude of each, over the mean of all.
    unit : array, shape (matrices, n)
        The factor of each in the unit of the residual.
    idle : array, shape (matrices, n)
        The steps since each has had a gradient.
    basis, images : array, shape (matrices, rank, n)
        The strongest directions, and their running product with the covariance of the gradient.
    """

    def __init__(self, passes: TopKPasses, count: int, n: int, rank: int) -> None:
        self._xp = passes.xp
        self.pattern, self.unit = (passes.zeros((count, n)) + 1 for _ in range(2))
        self.idle = passes.zeros((count, n)) + IDLE_STEPS
        basis = np.linalg.qr(rng.philox(0, "directions").standard_normal((n, rank)))[0].T
        self.basis = passes.zeros((count, rank, n)) + passes.placed(basis.astype(np.float32))
        self.images = 1e-6 / n * self.basis

    def rescale(self, level: Array | float = 1.0) -> Array:
        """Take the next unit, and return the old one over it.

        Adam divides a gradient by its size, so the loss is as sharp as if both gradient and
        parameters were scaled by the root of that size. Only in this unit are the strongest
        directions of the gradient those in which an error hurts.
        """
        old, self.unit = self.unit, self._xp.sqrt(self.pattern + _FLOOR) * level
        return old / self.unit

    def mask(self, flags: Array) -> Array:
        """Count a step; return the unit, or 0 for those that have long been without a gradient."""
        self.idle = (self.idle + 1) * (flags <= 0)
        return self.unit * (self.idle < IDLE_STEPS)

    def measure(self, magnitudes: Array, usable: Array, rate: float) -> None:
        """Move the pattern towards that of the mean gradient."""
        shares = magnitudes / magnitudes.mean(1, keepdims=True)
        self.pattern += self._xp.where(usable, rate * (shares - self.pattern), 0)

    def follow(self, factors: Sequence[Array], usable: Array) -> None:
        """Take a step of subspace iteration, for a product whose last axis is this side."""
        if not self.basis.shape[1]:
            return
        xp, images = self._xp, self.basis
        for factor in reversed(factors):
            images = images @ _t(factor)
        for factor in factors:
            images = images @ factor
        images *= (self.idle < IDLE_STEPS)[:, None]
        change = images / abs(images).sum((1, 2), keepdims=True) - self.images
        self.images += xp.where(usable[:, None] & xp.isfinite(change), _DIRECTIONS_RATE * change, 0)
        basis, triangle = xp.linalg.qr(_t(self.images))
        flipped = triangle.diagonal(0, 1, 2)[:, :, None] < 0  # a direction keeps its sign
        self.basis[:] = xp.where(flipped, -_t(basis), _t(basis))


class Matrices:
    """Splits gradients into coefficients and a rest, and joins the sums of both.

    Attributes
    ----------
    level : array, shape (matrices, 1)
        The mean magnitude of the last mean gradient, equal on all ranks.
    peak : array, shape (matrices, 1)
        The size of the largest gradient of this rank that may still be in its residual.
    """

    def __init__(self, passes: TopKPasses, stack: Stack) -> None:
        self._passes, self._xp, self.stack = passes, passes.xp, stack
        self._shape = count, m, n = len(stack.starts), stack.rows, stack.columns
        self.rows = Side(passes, count, m, stack.left)
        self.columns = Side(passes, count, n, stack.right)
        self.level, self.peak = passes.zeros((count, 1)) + 1, passes.zeros((count, 1))

    def split(
        self, gradients: Sequence[Array], residual: Array, coefficients: Array, flags: Array
    ) -> None:
        """Add the gradients to the residuals of entries and coefficients, and write the flags."""
        xp, (count, m, n) = self._xp, self._shape
        sums = self._passes.magnitudes(gradients, m, n)
        finite = xp.isfinite(total := sums[0].sum(1, keepdims=True))
        flags[:] = xp.concatenate([sums[0] > 0, sums[1] > 0, ~finite], 1).reshape(-1)
        kept = self.rows.rescale(self.level) * self._still_valid(total), self.columns.rescale()
        added = finite / self.rows.unit, 1 / self.columns.unit
        residual, coefficients = residual.reshape(self._shape), coefficients.reshape(count, -1)
        self._passes.accumulate(residual, kept, gradients, added)
        left, right = self.rows.basis, self.columns.basis
        of_right, of_left = _t(residual @ _t(right)), left @ residual
        of_left -= left @ _t(of_right) @ right
        new = xp.concatenate([of_right.reshape(count, -1), of_left.reshape(count, -1)], 1)
        self.expand(new, along := self._passes.scratch(self.stack.entries))
        residual -= along.reshape(self._shape)
        coefficients *= kept[0].mean(1, keepdims=True)
        coefficients += new

    def expand(self, coefficients: Array, out: Array) -> list[Array]:
        """Write the matrices that these coefficients stand for, and return their two factors."""
        xp, (count, m, n), stack = self._xp, self._shape, self.stack
        each = coefficients.reshape(count, -1)
        of_right = each[:, : stack.right * m].reshape(count, stack.right, m)
        of_left = each[:, stack.right * m :].reshape(count, stack.left, n)
        first = xp.concatenate([of_right, self.rows.basis], 1)
        second = xp.concatenate([self.columns.basis, of_left], 1)
        xp.matmul(_t(first), second, out=out.reshape(self._shape))
        return [_t(first), second]

    def write(self, total: Array, flags: Array, ranks: int, gradients: Sequence[Array]) -> Array:
        """Overwrite the gradients with the mean, and return the total as matrices.

        A matrix that is not finite on some rank becomes NaN.
        """
        count, m, _ = self._shape
        flags = flags.reshape(count, -1)
        rows = self._xp.where(flags[:, -1:] > 0, np.nan, self.rows.mask(flags[:, :m]) / ranks)
        factors = rows, self.columns.mask(flags[:, m:-1])
        self._passes.scale(total.reshape(self._shape), factors, gradients)
        return total.reshape(self._shape)

    def learn(self, factors: Sequence[Array], gradients: Sequence[Array], step: int) -> None:
        """Update the units by the mean, and the directions by a product that stands for it.

        A mean that is zero or not finite changes nothing.
        """
        xp, (_, m, n) = self._xp, self._shape
        sums = self._passes.magnitudes(gradients, m, n)
        level = sums[0].sum(1, keepdims=True) / (m * n)
        usable = xp.isfinite(level) & (level > 1 / _MAX_LEVEL) & (level < _MAX_LEVEL)
        bounded = level.clip(self.level / _MAX_CHANGE, self.level * _MAX_CHANGE)
        self.level = xp.where(usable, bounded, self.level)
        for side, magnitudes in zip((self.rows, self.columns), sums, strict=True):
            side.measure(magnitudes, usable, max(_PATTERN_RATE, 1 / step))
        self.rows.follow([_t(one) for one in reversed(factors)], usable)
        self.columns.follow(factors, usable)

    def shared(self) -> dict[str, Array]:
        """Return the state that is equal on all ranks, without copies."""
        found = {"level": self.level}
        for label, side in ("rows", self.rows), ("columns", self.columns):
            names = "pattern", "unit", "idle", "basis", "images"
            found |= {f"{label} {name}": getattr(side, name) for name in names}
        return found

    def _still_valid(self, total: Array) -> Array:
        """Return the share of the residual to keep: it shrinks with a gradient that falls at once.

        Otherwise it would drown the steps after an outlier, or after a phase with a larger loss.
        """
        xp = self._xp
        used = xp.isfinite(total) & (total > 0)
        share = xp.where(used, (_SUDDEN * total / self.peak).clip(None, 1), 1)
        self.peak = xp.where(used, xp.maximum(total, _FADING * share * self.peak), self.peak)
        return share


def _t(matrices: Array) -> Array:
    return matrices.swapaxes(1, 2)
