"""Top-k with error feedback as SGD calls it, beside its floor ``residual += gradient``."""

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from paropt_hpc.bench.gradient_kernels import KernelCase
from paropt_hpc.bench.sparse_kernels import DENSITY
from paropt_hpc.bench.timing import Call
from paropt_hpc.kernels import topk

WORK = "Top-k with error feedback"
FLOOR = "residual += gradient"

_SHORT = 1 << 14  # entries of the vector on which the residual settles
_LINE = 16  # entries; all gradients are aligned alike


class _Training:
    """Steps on normally distributed gradients, which are windows of one longer vector."""

    def __init__(self, residual: NDArray[np.float32], density: float, rng: Generator) -> None:
        n = residual.size
        self._rng = rng
        self._pool = rng.standard_normal(2 * n, dtype=np.float32)
        self._k = max(1, int(n * density))
        self._hint = topk.Hint()
        self._out = np.zeros(self._k, np.uint32), np.zeros(self._k, np.float32)
        self._gradient = self._pool[:n]
        self.residual = residual
        self._total = residual.copy()  # the floor's, from which nothing is taken

    def next_gradient(self) -> None:
        start = _LINE * self._rng.integers(self.residual.size // _LINE)
        self._gradient = self._pool[start : start + self.residual.size]

    def select(self) -> None:
        topk.select(self._gradient, self._k, self.residual, hint=self._hint, out=self._out)

    def add(self) -> None:
        self._total += self._gradient

    def agree(self) -> bool:
        """Return whether the first step has taken the largest entries, and kept all others."""
        (indices, values), restored = self._out, self.residual.copy()
        restored[indices] += values
        are_largest = abs(values).min() >= abs(self.residual).max()
        return bool(are_largest and np.array_equal(restored, self._total))


def contest(n: int, rng: Generator, density: float = DENSITY) -> KernelCase:
    """Return a step of a long training.

    There the residual has piled up below the threshold, which makes the selection harder than in
    the first steps. That takes about 1 / density steps, so it is done on a short vector.
    """
    short = np.zeros(min(n, _SHORT), np.float32)
    for _ in range(round(2 / density)):
        gradient = rng.standard_normal(short.size, dtype=np.float32)
        topk.select(gradient, max(1, round(short.size * density)), short)
    training = _Training(np.resize(short, n), density, rng)
    ours: dict[str, Call] = {"select": training.select}
    return KernelCase(WORK, n, ours, {FLOOR: training.add}, training.agree, training.next_gradient)
