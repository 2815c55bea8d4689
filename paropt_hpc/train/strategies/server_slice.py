"""The arithmetic of a parameter server: its slice of the parameters and its open updates.

It sends nothing. A sequencer decides what happens when.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.pickle_hooks import renamed_attributes
from paropt_hpc.compress import Compressor
from paropt_hpc.kernels.arrays import Scratch, add_scaled, norm
from paropt_hpc.train.optimizers import Optimizer
from paropt_hpc.train.strategies.server_checks import checksum
from paropt_hpc.train.strategies.torch_optimizer import TorchOptimizer


@dataclass
class _Group:
    """The gradients that an update has so far."""

    sum: NDArray[Any]  # weighted by their samples
    samples: int = 0
    gradients: int = 0
    energy: float = 0.0  # their squared norms, weighted likewise; only for clipping
    norm: float | None = None  # the `expected_norm` over all slices, if it is known
    kinds: Any = 0  # see `TorchOptimizer`

    def expected_norm(self, complete: int) -> float:
        """Return the norm of the sum, less the noise that `complete` gradients would average out.

        Clipped by its own norm, a partial mean would predict too short a step, which costs steps.
        """
        length = norm(self.sum)
        if not 1 < self.gradients < complete or not length:
            return length
        present = self.gradients / complete
        noise = (self.samples * self.energy / length / length - 1) / (self.gradients - 1)
        return length * math.sqrt(1 - (1 - present) * min(1.0, noise))


@renamed_attributes(doubtful="unconfirmed")
class ServerSlice:
    """A server's slice of the parameters, and the gradients of the updates that are not final.

    `params` are the final parameters, changed in place. An update is complete with `group`
    gradients, which `compressor` decodes. `whole_norm` turns the norm of this slice of a vector
    into that of all slices, for `clip_norm`.
    """

    #: a speculation has not moved; the next update shows whether a real one would have
    unconfirmed = False
    #: copies of the optimizer do not work, as if it kept the vector of its first call
    unpredictable = False

    def __init__(
        self,
        params: NDArray[Any],
        optimizer: Optimizer,
        group: int,
        compressor: Compressor | None = None,
        clip_norm: float | None = None,
        whole_norm: Callable[[float], float] = float,
    ) -> None:
        self.params = params
        self.selected = 0  # the open update to which `accept` adds, counted from the oldest
        self.speculation: NDArray[Any] | None = None
        self._optimizer, self._compressor = optimizer, compressor
        self._clip_norm, self._whole_norm = clip_norm, whole_norm
        self._gradient, self._scratch = np.zeros_like(params), Scratch()
        self._complete = group
        self._averages = group > 1  # a single gradient is applied as it is, without rounding
        self._groups = [_Group(np.zeros_like(params) if self._averages else self._gradient)]
        self._spare_state: dict[str, NDArray[Any]] = {}

    def allow_groups(self) -> None:
        """Let further updates have several gradients, even if `group` is 1."""
        if not self._averages:
            self._averages = True
            self._groups = [_Group(np.zeros_like(self.params))]

    def accept(self, payload: NDArray[Any], samples: int, kinds: Any = 0) -> None:
        """Add a gradient to the selected update: dense, as a message, or empty for none."""
        gradient = self._gradient
        if not payload.size and not samples:
            gradient[:] = 0
        elif self._compressor is None:
            gradient = payload.view(gradient.dtype)
        else:
            gradient[:] = 0
            self._compressor.decompress_add(payload, gradient)
        while len(self._groups) <= self.selected:
            self._groups.append(_Group(np.zeros_like(self.params)))
        group = self._groups[self.selected]
        if self._averages:
            add_scaled(group.sum, gradient, samples, self._scratch)
            group.samples += samples
        else:
            group.sum[:] = gradient
        group.gradients += 1
        group.norm, group.kinds = None, np.maximum(group.kinds, kinds)
        if self._clip_norm is not None and group.gradients < self._complete:
            length = norm(gradient)
            group.energy += samples * length * length

    def update(self) -> None:
        """Apply the oldest open update to the final parameters."""
        group = self._groups.pop(0)
        group.gradients, group.norm = self._complete, None  # no further one will come
        if self.unconfirmed and not self.unpredictable:
            moved = self._predict(before := self.params.copy(), [group])
            self._apply(self._optimizer, self.params, group)
            self.unpredictable |= not moved and checksum(self.params) != checksum(before)
            self.unconfirmed = False
        else:
            self._apply(self._optimizer, self.params, group)
        if self._averages:
            group.sum[:] = 0
        self._groups.append(_Group(group.sum))

    def speculate(self, updates: int, *, overwrite: bool = True) -> None:
        """Advance a copy of the final parameters through so many open updates, as they are now.

        Without `overwrite` the array of the last speculation stays as it is.
        """
        if self.speculation is None or not overwrite:
            self.speculation = np.empty_like(self.params)
        self.speculation[:] = self.params
        if updates and not self.unpredictable:
            self.unconfirmed |= not self._predict(self.speculation, self._groups[:updates])

    def _predict(self, vector: NDArray[Any], groups: list[_Group]) -> bool:
        """Advance a copy of the final parameters; False if a user's optimizer does not move it."""
        trusted = type(self._optimizer).__module__ == Optimizer.__module__
        before = None if trusted else checksum(vector)
        optimizer = self._optimizer._paropt_disposable(self._spare_state)
        for group in groups:
            self._apply(optimizer, vector, group)
        if trusted or checksum(vector) != before:
            return True
        if checksum(self.params) != before:  # the copy is bound to the final parameters
            self.params[:], self.unpredictable = vector, True
        return False

    def _apply(self, optimizer: Optimizer, vector: NDArray[Any], group: _Group) -> None:
        if isinstance(optimizer, TorchOptimizer):
            optimizer.kinds[:] = group.kinds
        optimizer.update(vector, self._mean(group))

    def _mean(self, group: _Group) -> NDArray[Any]:
        """Return the clipped mean of a group, in a vector that the optimizer may overwrite."""
        factor = 1 / max(1, group.samples)
        if self._clip_norm is not None:
            if group.norm is None:
                group.norm = self._whole_norm(group.expected_norm(self._complete))
            if factor * group.norm > self._clip_norm:
                factor = self._clip_norm / group.norm
        if self._averages or factor != 1:
            np.multiply(group.sum, factor, out=self._gradient)
        return self._gradient

    def state_dict(self, with_group: bool) -> dict[str, Any]:
        """Return the optimizer and, if asked for, the oldest open update; no copy."""
        state: dict[str, Any] = {"optimizer": self._optimizer.state_dict()}
        if with_group and self._averages:
            state["group"] = {"samples": self._groups[0].samples, "sum": self._groups[0].sum}
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a saved state."""
        self._optimizer.load_state_dict(state["optimizer"])
        if "group" in state and self._averages:
            self._groups[0].sum[:] = state["group"]["sum"]
            self._groups[0].samples = int(state["group"]["samples"])
