"""The matrices of one shape: their units, their dominant subspaces, and their residual.

Every array has the matrices along its first axis, and is updated in place. Only operations that
NumPy and PyTorch share are used, and none depends on a value, so the host never waits for a GPU.
"""

from collections.abc import Sequence
from functools import reduce

import numpy as np

from paropt_hpc.exchange.low_rank.bit_budget import RANGE_FLAGS, Stack
from paropt_hpc.exchange.low_rank.numpy_backend import Operations
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.subspace import random_basis

IDLE_STEPS = 32  # of a matrix in use, after which a row or a column without a gradient gets none
_FLOOR = 0.1  # of a pattern, whose mean is 1
_SUDDEN, _NARROWING = 4.0, 0.97  # a change beyond the usual range; how that narrows in a step
_MAX_CHANGE, _MAX_LEVEL = 2.0**20, 2.0**100  # keep the ratios of units finite
_MIN_ENTRY, _MAX_ENTRY = 2.0**-80, 2.0**40  # of a residual: no slow subnormals, and no overflow


class Side:
    """The rows or the columns of some matrices; equal on all ranks.

    Attributes
    ----------
    pattern : array, shape (matrices, n)
        The running magnitude of each, over the mean of all.
    unit, change : array, shape (matrices, n)
        The factor of each in the unit of the residual, and that of the step before over it.
    idle : array, shape (matrices, n)
        The steps since each has had a gradient.
    basis, images : array, shape (matrices, rank, n)
        The dominant subspace, and its running product with the covariance of the gradient.
    """

    def __init__(self, ops: Operations, count: int, n: int, rank: int) -> None:
        self._ops, self._xp = ops, ops.xp
        self.pattern, self.unit, self.change = (ops.zeros((count, n)) + 1 for _ in range(3))
        self.idle = ops.zeros((count, n)) + IDLE_STEPS
        self.basis = ops.zeros((count, rank, n)) + ops.placed(random_basis(rank, n))
        self.images = 1e-6 / n * self.basis

    def rescale(self, level: Array | float = 1.0) -> None:
        """Take the next unit.

        Adam divides a gradient by its RMS, so the loss is as sharp as if both gradient and
        parameters were scaled by the root of that. Only in this unit are the strongest
        directions of the gradient those in which an error hurts.
        """
        unit = self._xp.sqrt(self.pattern + _FLOOR) * level
        self.change[:], self.unit[:] = self.unit / unit, unit

    def mask(self, flags: Array, used: Array) -> Array:
        """Count a step; return the unit, or 0 for those that have long been without a gradient."""
        self.idle[:] = (self.idle + used) * (flags <= 0)
        return self.unit * (self.idle < IDLE_STEPS)

    def mean(self, values: Array) -> Array:
        """Return the mean of a value for each."""
        return self._ops.total(values) / float(values.shape[1])

    def follow(self, factors: Sequence[Array], usable: Array, rate: float) -> None:
        """Take a step of subspace iteration, for a product whose last axis is this side."""
        if not self.basis.shape[1]:
            return
        ops, xp, active = self._ops, self._xp, (self.idle < IDLE_STEPS)[:, None]
        images = reduce(ops.product, [*map(_t, reversed(factors)), *factors], self.basis) * active
        size = ops.total(abs(images).reshape(len(images), 1, -1))
        usable = (usable[:, None] * size > 0) & (size < np.inf)
        moved = (self.images + rate * (images / size - self.images)) * active
        self.images[:] = xp.where(usable, moved, self.images)
        self.basis[:] = xp.where(usable, ops.orthonormalize(self.images)[0], self.basis)


class Matrices:
    """Splits gradients into coefficients and a residual, and joins the sums of both.

    Attributes
    ----------
    level : array, shape (matrices, 1)
        The mean magnitude of the last mean gradient.
    usable, holding : array, shape (matrices, 1)
        1 if that mean is fit to learn from, and if entries are held back until the next use.
    usual : array, shape (3, matrices, 1)
        The lowest and the highest size that this rank's gradient has had lately, and its last one.
    """

    def __init__(self, ops: Operations, stack: Stack) -> None:
        self._ops, self._xp, self.stack = ops, ops.xp, stack
        self._shape = count, m, n = len(stack.starts), stack.rows, stack.columns
        self.rows, self.columns = Side(ops, count, m, stack.left), Side(ops, count, n, stack.right)
        self.level, self.usual = ops.zeros((count, 1)) + 1, ops.zeros((3, count, 1))
        self.usable, self.holding = ops.zeros((count, 1)), ops.zeros((count, 1))
        self._ones = ops.zeros((count, 1, m)) + 1
        self.shares = ops.placed(np.array([0.5**i for i in range(RANGE_FLAGS)], np.float32))

    def project(
        self, gradients: Sequence[Array], coefficients: Array, flags: Array, residual: Array
    ) -> None:
        """Add the gradients to the residuals of entries and coefficients, and write the flags."""
        ops, xp, rows, columns = self._ops, self._xp, self.rows, self.columns
        x, residual = ops.joined(gradients).reshape(self._shape), residual.reshape(self._shape)
        sums = self._magnitudes(x)
        finite, (kept, limit) = (size := ops.total(sums[0])) < np.inf, self._retention(size)
        is_usual = self.level * self.usable * float(self.stack.entries) * self.shares < limit
        flags[:] = xp.concatenate([sums[0] > 0, sums[1] > 0, ~finite, is_usual], 1)
        rows.rescale(self.level)
        columns.rescale()
        x = xp.nan_to_num(_scale(x, finite / rows.unit, 1 / columns.unit))
        x += _scale(residual, rows.change * kept, columns.change)
        residual[:] = xp.where(abs(x) >= _MIN_ENTRY, x.clip(-_MAX_ENTRY, _MAX_ENTRY), 0)
        of_right = ops.product(columns.basis, _t(residual))
        of_left = ops.product(rows.basis, residual)
        of_left -= ops.product(ops.product(rows.basis, _t(of_right)), columns.basis)
        new = xp.concatenate([of_right.reshape(len(x), -1), of_left.reshape(len(x), -1)], 1)
        residual -= ops.product(*self._factors(new))
        coefficients *= rows.mean(rows.change) * kept
        coefficients += new

    def mean(self, sums: Sequence[Array], held: Array | None, ranks: int, *, late: bool) -> Array:
        """Return the mean of the summed coefficients, flags and Top-k entries.

        A matrix that is not finite on some rank is NaN. With `held`, one that no rank has used is
        zero, since DDP would discard it, and gets what has arrived at its next use. Late
        entries shrink only if the last mean is an outlier for all ranks.
        """
        xp, (_, m, n), (coefficients, flags, sparse) = self._xp, self._shape, sums
        used = flags[:, : m + n + 1].any(1)[:, None]
        kept = xp.amax(flags[:, m + n + 1 :] * self.shares, 1)[:, None]
        from_last, sparse = (self.rows.change * kept, self.columns.change), sparse.reshape(-1, m, n)
        x = self._ops.product(*self._factors(coefficients))
        x += _scale(sparse, *from_last) if late else sparse
        if held is not None:
            x += _scale(held := held.reshape(x.shape), *from_last)
            held[:], x = xp.where(used[:, None], 0, x), xp.where(used[:, None], x, 0)
            self.holding[:] = ~used
        self.usable[:] = used
        rows = self.rows.mask(flags[:, :m], used) / ranks
        rows = xp.where(flags[:, m + n, None] > 0, np.nan, rows)
        return _scale(x, rows, self.columns.mask(flags[:, m : m + n], used))

    def write(self, mean: Array, gradients: Sequence[Array], rate: float) -> None:
        """Overwrite the gradients; update the units, unless a mean is zero or not finite."""
        ops, xp, (_, m, n) = self._ops, self._xp, self._shape
        saturates = gradients[0].dtype == xp.float16  # or rounding would look like an overflow
        ops.spread((mean.clip(-65504.0, 65504.0) if saturates else mean).reshape(-1), gradients)
        sums = self._magnitudes(ops.joined(gradients).reshape(self._shape))
        level = ops.total(sums[0]) / float(m * n)
        usable = (self.usable > 0) & (level > 1 / _MAX_LEVEL) & (level < _MAX_LEVEL)
        bounded = level.clip(self.level / _MAX_CHANGE, self.level * _MAX_CHANGE)
        self.usable[:], self.level[:] = usable, xp.where(usable, bounded, self.level)
        for side, own in zip((self.rows, self.columns), sums, strict=True):
            side.pattern += xp.where(usable, rate * (own / side.mean(own) - side.pattern), 0)

    def update_subspace(self, coefficients: Array, means: Sequence[Array], rate: float) -> None:
        """Follow the means, or without them their low-rank component."""
        if not means:
            factors = self._factors(coefficients)
        else:
            x = self._ops.joined(means).reshape(self._shape)
            factors = [_scale(x, 1 / self.rows.unit, 1 / self.columns.unit)]
        self.rows.follow([_t(one) for one in reversed(factors)], self.usable, rate)
        self.columns.follow(factors, self.usable, rate)

    def unsent(self, coefficients: Array, residual: Array) -> Array:
        """Return the gradients that these residuals stand for."""
        x = self._ops.product(*self._factors(coefficients)) + residual.reshape(self._shape)
        return _scale(x, *(one.unit * (one.idle < IDLE_STEPS) for one in (self.rows, self.columns)))

    def state(self) -> dict[str, Array]:
        """Return the state, without copies; all but "usual" is equal on all ranks."""
        found = {name: getattr(self, name) for name in ("level", "usable", "holding", "usual")}
        for label, side in ("rows", self.rows), ("columns", self.columns):
            names = "pattern", "unit", "change", "idle", "basis", "images"
            found |= {f"{label} {name}": getattr(side, name) for name in names}
        return found

    def _magnitudes(self, x: Array) -> tuple[Array, Array]:
        return self._ops.total(x := abs(x))[:, :, 0], self._ops.product(self._ones, x)[:, 0]

    def _factors(self, coefficients: Array) -> list[Array]:
        """Return two thin matrices whose product is what these coefficients stand for."""
        xp, (count, m, n), stack = self._xp, self._shape, self.stack
        of_right = coefficients[:, : stack.right * m].reshape(count, stack.right, m)
        of_left = coefficients[:, stack.right * m :].reshape(count, stack.left, n)
        first = xp.concatenate([of_right, self.rows.basis], 1)
        return [_t(first), xp.concatenate([self.columns.basis, of_left], 1)]

    def _retention(self, size: Array) -> tuple[Array, Array]:
        """Return the share of the residual to keep, and the limit of usual sizes; 0 after a fall.

        A residual would drown the steps after a phase with a much larger loss, so it is dropped.
        After an outlier it only shrinks, since the spikes of a warm-up count as such. Where sizes
        always vary, as with alternating tasks, nothing is cut: each cut would lose gradient.
        This needs no `Clipping`, so it also serves loops that skip a spike or clip out of sight.
        """
        xp, (low, high, last) = self._xp, self.usual
        used, low = (size < np.inf) & (size > 0), xp.where(low > 0, low, size)
        has_fallen, limit = _SUDDEN * size < low, _SUDDEN * xp.maximum(high, size)
        kept = xp.where(used, (limit / last).clip(None, 1) * ~has_fallen, 1)
        usual = xp.where(used, limit * ~has_fallen, _SUDDEN * xp.maximum(high, last))
        low = xp.minimum(low / _NARROWING, size)
        high = xp.where(has_fallen, size, xp.maximum(high * _NARROWING, xp.minimum(last, limit)))
        self.usual[:] = xp.where(used, xp.stack([low, high, size]), self.usual)
        return kept, usual


def _scale(x: Array, rows: Array, columns: Array) -> Array:
    x *= rows[:, :, None]
    x *= columns[:, None]
    return x


def _t(matrices: Array) -> Array:
    return matrices.swapaxes(1, 2)
