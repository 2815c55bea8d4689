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
from paropt_hpc.kernels.scaling import Sides

IDLE_STEPS = 32  # without a gradient on any rank, after which a row or a column gets none
_PATTERN_RATE, _DIRECTIONS_RATE = 0.05, 0.2  # weights of a step in the running means
_FLOOR = 0.1  # of a pattern, whose mean is 1
_SUDDEN, _NARROWING = 4.0, 0.97  # a change beyond the usual range; how that narrows in a step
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
        images *= (active := (self.idle < IDLE_STEPS)[:, None])
        change = images / abs(images).sum((1, 2), keepdims=True) - self.images
        moved = (self.images + _DIRECTIONS_RATE * change) * active  # no slow subnormal numbers
        self.images = xp.where(usable[:, None] & xp.isfinite(moved), moved, self.images)
        basis, triangle = xp.linalg.qr(_t(self.images))
        flipped = triangle.diagonal(0, 1, 2)[:, :, None] < 0  # a direction keeps its sign
        self.basis[:] = xp.where(flipped, -_t(basis), _t(basis))


class Matrices:
    """Splits gradients into coefficients and a rest, and joins the sums of both.

    Attributes
    ----------
    level : array, shape (matrices, 1)
        The mean magnitude of the last mean gradient, equal on all ranks.
    usual : array, shape (3, matrices, 1)
        The lowest and the highest size that this rank's gradient has had lately, and its last one.
    """

    def __init__(self, passes: TopKPasses, stack: Stack) -> None:
        self._passes, self._xp, self.stack = passes, passes.xp, stack
        self._shape = count, m, n = len(stack.starts), stack.rows, stack.columns
        self.rows = Side(passes, count, m, stack.left)
        self.columns = Side(passes, count, n, stack.right)
        self.level, self.usual = passes.zeros((count, 1)) + 1, passes.zeros((3, count, 1))

    def split(
        self, gradients: Sequence[Array], residual: Array, coefficients: Array, flags: Array
    ) -> None:
        """Add the gradients to the residuals of entries and coefficients, and write the flags."""
        xp, (count, m, n) = self._xp, self._shape
        sums = self._passes.magnitudes(gradients, m, n)
        finite = xp.isfinite(total := sums[0].sum(1, keepdims=True))
        flags[:] = xp.concatenate([sums[0] > 0, sums[1] > 0, ~finite], 1)
        kept = self.rows.rescale(self.level) * self._still_valid(total), self.columns.rescale()
        added = finite / self.rows.unit, 1 / self.columns.unit
        self._passes.accumulate(residual, kept, gradients, added)
        left, right = self.rows.basis, self.columns.basis
        of_right, of_left = _t(self._passes.thin_product(residual, _t(right))), left @ residual
        of_left -= left @ _t(of_right) @ right
        new = xp.concatenate([of_right.reshape(count, -1), of_left.reshape(count, -1)], 1)
        self._passes.subtract_product(residual, *self.factors(new))
        coefficients *= kept[0].mean(1, keepdims=True)
        coefficients += new

    def factors(self, coefficients: Array) -> list[Array]:
        """Return two thin matrices whose product is what these coefficients stand for."""
        xp, (count, m, n), stack = self._xp, self._shape, self.stack
        of_right = coefficients[:, : stack.right * m].reshape(count, stack.right, m)
        of_left = coefficients[:, stack.right * m :].reshape(count, stack.left, n)
        first = xp.concatenate([of_right, self.rows.basis], 1)
        second = xp.concatenate([self.columns.basis, of_left], 1)
        return [_t(first), second]

    def write(self, total: Array, flags: Array, ranks: int, gradients: Sequence[Array]) -> Sides:
        """Overwrite the gradients with the mean, and return its magnitudes.

        A matrix that is not finite on some rank becomes NaN.
        """
        m = self.stack.rows
        rows = self._xp.where(flags[:, -1:] > 0, np.nan, self.rows.mask(flags[:, :m]) / ranks)
        factors = rows, self.columns.mask(flags[:, m:-1])
        sums: Sides = self._passes.scale(total, factors, gradients)
        return sums

    def learn(self, sums: Sides, factors: Sequence[Array], step: int) -> None:
        """Update the units by the mean's magnitudes, and the directions by a product like the mean.

        A mean that is zero or not finite changes nothing.
        """
        xp, (_, m, n) = self._xp, self._shape
        # In NumPy 1, an integer above 65,535 would make the quotient float64.
        level = sums[0].sum(1, keepdims=True) / float(m * n)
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

    def _still_valid(self, size: Array) -> Array:
        """Return the share of the residual to keep, which is all of it while sizes are usual.

        It would drown the steps after a phase with a much larger loss, so then it is dropped. After
        an outlier it only shrinks, since the spikes of a normal warm-up count as such. Where sizes
        always vary, as with alternating tasks, nothing is cut: each cut would lose gradient.
        """
        xp, (low, high, last) = self._xp, self.usual
        used, low = xp.isfinite(size) & (size > 0), xp.where(low > 0, low, size)
        has_fallen, most = _SUDDEN * size < low, _SUDDEN * xp.maximum(high, size)
        low = xp.minimum(low / _NARROWING, size)
        high = xp.where(has_fallen, size, xp.maximum(high * _NARROWING, xp.minimum(last, most)))
        self.usual = xp.where(used, xp.stack([low, high, size]), self.usual)
        return xp.where(used, (most / last).clip(None, 1) * ~has_fallen, 1)


def _t(matrices: Array) -> Array:
    return matrices.swapaxes(1, 2)
