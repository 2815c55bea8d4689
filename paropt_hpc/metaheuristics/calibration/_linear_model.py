"""The residuals near a point as a linear function, and its best steps within bounds."""

import math
from copy import copy

import numpy as np

from paropt_hpc.metaheuristics.space import Rows

_BISECTIONS = 10  # of the logarithm of the damping
_DECADES = 16  # below the largest damping, in which it is sought


class LinearModel:
    """Residuals ``r + matrix @ step``, for steps between two corners.

    Parameters
    ----------
    matrix : ndarray, shape (n, k)
    r : ndarray, shape (n,)
    low, high : ndarray, shape (k,)
        At most and at least 0.
    """

    def __init__(self, matrix: Rows, r: Rows, low: Rows, high: Rows) -> None:
        self._matrix, self._r, self._low, self._high = matrix, r, low, high
        self._q, self._triangle = np.linalg.qr(matrix)

    def residuals(self, step: Rows) -> Rows:
        """Return the residuals after a step."""
        return self._r + self._matrix @ step

    def through(self, step: Rows, found: Rows) -> "LinearModel":
        """Return the model with the same slopes that has the residuals `found` after a step."""
        moved = copy(self)
        moved._r = found - self._matrix @ step
        return moved

    def gain(self, step: Rows) -> float:
        """Return by how much a step lowers the sum of the squared residuals."""
        change = self._matrix @ step
        return float(-change @ (2 * self._r + change))

    def step(self, damping: Rows | float = 0.0) -> Rows:
        """Return the step with the least ``|r + matrix @ step|^2 + |damping * step|^2``."""
        from scipy.optimize import lsq_linear

        count = len(self._low)
        wanted = np.append(-self._q.T @ self._r, np.zeros(count))
        matrix = np.vstack([self._triangle, damping * np.eye(count)])
        # The solver's tolerances are absolute.
        size, step = np.linalg.norm(wanted), np.zeros(count)
        with np.errstate(all="ignore"):
            scales = np.linalg.norm(matrix, axis=0) / size
            free = self._low * scales < self._high * scales
        if size and free.any():
            ends = [end[free] * scales[free] for end in (self._low, self._high)]
            found = lsq_linear(matrix[:, free] / scales[free] / size, wanted / size, ends, "bvls")
            step[free] = found.x / scales[free]
        return step

    def damping(self, radius: float, units: Rows) -> Rows:
        """Return the least damping with which the step is about as short as a radius, in units."""
        if np.linalg.norm(self.step() / units) <= radius:
            return np.zeros(len(units))
        slope = np.linalg.norm(self._r @ self._matrix * units)
        enough = math.sqrt(slope / radius)
        little = enough / 10.0**_DECADES
        for _ in range(_BISECTIONS):
            middle = math.sqrt(little) * math.sqrt(enough)
            if np.linalg.norm(self.step(middle / units) / units) <= radius:
                enough = middle
            else:
                little = middle
        return enough / units
