"""Lets an adaptive optimizer on each rank follow the mean gradient, though the shards differ.

Adam divides a rank's gradient by its own second moment, so a rank with a small gradient pulls as
hard as one with a large gradient. The mean of such updates rests at a wrong optimum. So each
gradient gets an offset: how far the rank's gradients were from the mean of all ranks in the last
window of steps, as in SCAFFOLD (Karimireddy et al., ICML 2020).

A window ends with an exact mean. The correlation of its offsets with the last ones tells how much
of them is noise. On shuffled data all is, so they are left out and the windows grow.
"""

import math
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.kernels import device
from paropt_hpc.kernels.arrays import Array, like, namespace, norm, to_host
from paropt_hpc.train.optimizers import SGD, NoOptimizer, Optimizer

_FIRST_WINDOW, _MIN_WINDOW, _MAX_WINDOW = 4, 8, 1024  # steps
# Correlations: below the first an offset is left out, and the others double or halve the window.
_NOISE, _WEAK, _STRONG = 0.1, 0.3, 0.6


def needs_offsets(optimizer: Optimizer) -> bool:
    """Return whether the mean of its updates may differ from its update for the mean gradient."""
    return type(optimizer) not in (SGD, NoOptimizer)


class GradientOffsets:
    """The offset of this rank, and the sum of its gradients in the open window."""

    _count: int  # of the gradients in that sum
    _steps: int  # of the open window
    _window: int

    def __init__(self, comm: Communicator, params: Array) -> None:
        self._comm = comm
        self._offset, self._total = namespace(params).zeros((2, params.size), params.dtype)
        self.load_state_dict({})

    def add_to(self, gradient: Array) -> None:
        """Note a gradient, and shift it in place."""
        self._total += gradient
        self._count += 1
        if self._is_used:
            gradient += self._offset

    def advance(self, steps: int) -> None:
        """Count steps, and renew the offsets if that ends the window; collective."""
        self._steps += steps
        if self._steps < self._window:
            return
        correlation = self._renew()
        self._is_used = not correlation < _NOISE
        factor = 2 if correlation < _WEAK else 0.5 if correlation > _STRONG else 1
        self._window = min(max(int(factor * self._steps), _MIN_WINDOW), _MAX_WINDOW)
        self._steps = 0

    @np.errstate(over="ignore", invalid="ignore")
    def _renew(self) -> float:
        """Return the correlation of all ranks' new offsets with their last ones, or NaN."""
        comm, offset, own = self._comm, self._offset, self._total
        own /= max(1, self._count)
        # The last offsets sum to 0, so the mean drops out of their product with the new ones.
        before = bool(self._count), -float(namespace(own).dot(own, offset)), norm(offset) ** 2
        ranks, product, old = comm.gather_vectors(before).sum(axis=0).tolist()
        offset[:] = own
        comm.allreduce(offset)
        offset *= bool(self._count) / max(1, ranks)  # a rank without samples has no distance
        offset -= own
        own[:], self._count = 0, 0
        scale = math.sqrt(old * comm.gather_scalars(norm(offset) ** 2).sum())
        return product / scale if scale else math.nan

    def state_dict(self) -> dict[str, Any]:
        """Return the state of this rank, no copy."""
        state = {"offset": self._offset, "total": self._total, "count": self._count}
        state |= {"steps": self._steps, "window": self._window, "is used": self._is_used}
        return state | {"ranks": self._comm.size}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a state. Without one, or with that of other ranks, begin anew."""
        if state.get("ranks") != self._comm.size:
            state = {}
        with device.on(device.gpu_of(self._offset)):
            for name, vector in ("offset", self._offset), ("total", self._total):
                vector[:] = like(to_host(state[name]), vector) if state else 0
        self._count, self._steps = int(state.get("count", 0)), int(state.get("steps", 0))
        self._window = int(state.get("window", _FIRST_WINDOW))
        self._is_used = bool(state.get("is used"))
