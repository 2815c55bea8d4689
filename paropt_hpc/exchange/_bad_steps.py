"""Keeps a step whose mean is not finite out of the later steps of a compressor.

A loop skips such a step, but its finite entries are as wrong, and would arrive later. Asking all
ranks before every step, as `Exchange.finish` does with ``check``, would add a latency. So the first
bad step is only recognized by its mean, which all ranks share, and it taints the residual. For a
while, the ranks then compare their gradients before each step:

- If these are as bad as what the residual holds, the step is taken as usual. So a loop with a
  masked cell, whose every mean has a NaN, keeps its error feedback.
- If they are better, the residual is cleared first.
- If they are worse, the step is rolled back. Clearing after each of many bad batches would lose
  every entry that waits for longer than their distance.
- If NaN is frequent, and the other entries have their usual size, it is a mask that comes and goes.
  Such a gradient counts as finite.
"""

from collections.abc import Callable, Container
from typing import Any

import numpy as np

from paropt_hpc.kernels._finite import FINITE, INFINITE, NAN, ResultCheck, magnitudes, worst_entry
from paropt_hpc.kernels.arrays import Array, copied, placed
from paropt_hpc.kernels.memory import memory_of

KEY = "bad steps"  # in a state

_UNKNOWN = -1  # not finite; a quantizer turns an infinity into NaN
_OUTLIER = INFINITE + 1  # not finite, and the other entries are far too large as well
_OUTLIER_FACTOR, _SAMPLED = 16, 512
_FREQUENT, _MEMORY = 0.25, 32  # a share of about so many steps
_ALERT_STEPS = 500  # after a bad one; a GradScaler overflows once in 2,000
_MAX_ROLLBACKS = 8  # in a row, after which the bad entries count as a mask

# Keys in the states of the exchanges. Low-rank compression keeps its units and subspaces: they hold
# no gradient, and would take a warm-up to learn again.
_RESIDUALS = {"residual", "owned", "coefficients"}
_TAINTED = _RESIDUALS | {"unsent", "square", "mean_square"}

Step = Callable[[Array, Array], None]


class BadSteps:
    """Guards the steps of a started exchange. Its counters are equal on all ranks.

    `beside` is a vector that each step averages in place. It counts as a part of the gradient.

    Attributes
    ----------
    has_cleared : bool
        Whether the last step began by clearing the residual.
    """

    _alert: int  # the steps before which the ranks still compare their gradients
    _taint: int  # the worst that the residual holds
    _rollbacks: int
    _share: float  # of the recent steps that were bad
    _size: float  # the usual peak of a sample of the gradients

    def __init__(self, exchange: Any, check: ResultCheck, beside: Array = None) -> None:
        self._exchange, self._check, self.has_cleared = exchange, check, False
        self._beside = beside
        self.load_state_dict({})

    def take(self, step: Step, source: Array, target: Array) -> None:
        """Take a step of the exchange; collective."""
        if self._check.found[0]:
            self._note_bad_mean()
        worst = self._compare(source) if self._alert else FINITE
        if self._alert and not self._admits(worst):
            self._rolled_back(step, source, target)
            return
        step(source, target)
        if not worst:
            self._check.look(target)
            if self._beside is not None and worst_entry(self._beside):
                self._note_bad_mean()

    @property
    def was_bad(self) -> bool:
        """Whether the last mean was not finite."""
        return self._alert == _ALERT_STEPS or bool(self._check.found[0])

    def confirm(self) -> None:
        """Complete the check of a step on a GPU, after waiting for it."""
        self._check.confirm()

    def _worst_beside(self) -> int:
        return FINITE if self._beside is None else worst_entry(self._beside)

    def _note_bad_mean(self) -> None:
        if not self._alert:
            self.load_state_dict({})
        self._alert, self._taint, self._check.found[0] = _ALERT_STEPS, self._taint or _UNKNOWN, 0

    def _compare(self, source: Array) -> int:
        """Return how bad the worst gradient of any rank is; collective."""
        sample = magnitudes(source, np.arange(_SAMPLED) * 2654435761 % source.size)
        own = np.array([max(worst_entry(source), self._worst_beside()), sample.max()])
        worst, size = self._exchange.comm.allreduce(own, "max").tolist()
        self._alert = _ALERT_STEPS if worst else self._alert - 1
        self._share += (bool(worst) - self._share) / _MEMORY
        is_outlier = worst and size > _OUTLIER_FACTOR * self._size > 0
        if not self._size or (self._taint and not worst):
            self._size = size
        elif self._taint or not worst:  # under a lasting mask, there are no finite steps to go by
            self._size = max(0.98 * self._size, min(size, 2 * self._size))
        return _OUTLIER if is_outlier else int(worst)

    def _admits(self, worst: int) -> bool:
        """Return whether such a gradient may join the residual, which is cleared if it is worse."""
        if self._taint == _UNKNOWN:
            self._taint = worst or NAN
        if worst == NAN and not self._taint and self._share > _FREQUENT:
            worst = FINITE
        self.has_cleared = worst < self._taint
        if worst > self._taint and self._rollbacks < _MAX_ROLLBACKS:
            self._rollbacks += 1
            return False
        if self.has_cleared:
            _clear(self._exchange.state_dict(), _TAINTED)
        self._taint, self._rollbacks = worst, 0
        return True

    def _rolled_back(self, step: Step, source: Array, target: Array) -> None:
        saved = placed(state := self._exchange.state_dict(), copied)
        _clear(state, _RESIDUALS)  # a loop that uses this mean must not get them twice
        step(source, target)
        getattr(self._exchange, "roll_back", self._exchange.load_state_dict)(saved)

    def state_dict(self) -> dict[str, Any]:
        """Return the counters, or nothing in a finite run."""
        if self._check.found[0]:
            self._note_bad_mean()
        counters = [self._alert, self._taint, self._rollbacks, self._share, self._size]
        return {KEY: counters} if self._alert else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the counters."""
        self._alert, self._taint, self._rollbacks, self._share, self._size = state.get(KEY, [0] * 5)


def _clear(state: dict[str, Any], names: Container[str]) -> None:
    for name, value in state.items():
        if isinstance(value, dict):
            _clear(value, names)
        elif name in names and value.size:
            memory_of(value).clear(value)
