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
"""

from collections.abc import Callable, Container
from typing import Any

import numpy as np

from paropt_hpc.kernels._finite import NAN, ResultCheck, worst_entry
from paropt_hpc.kernels.arrays import Array, copied, placed
from paropt_hpc.kernels.memory import memory_of

KEY = "bad steps"  # in a state

_UNKNOWN = -1  # not finite; a quantizer turns an infinity into NaN
_ALERT_STEPS = 500  # after a bad one; a GradScaler overflows once in 2,000
_MAX_ROLLBACKS = 8  # in a row, after which the bad entries count as a mask

# Keys in the states of the exchanges. Low-rank compression keeps its units and subspaces: they hold
# no gradient, and would take a warm-up to learn again.
_RESIDUALS = {"residual", "owned", "coefficients"}
_TAINTED = _RESIDUALS | {"unsent", "square"}

Step = Callable[[Array, Array], None]


class BadSteps:
    """Guards the steps of a started exchange. Its counters are equal on all ranks.

    Attributes
    ----------
    has_cleared : bool
        Whether the last step began by clearing the residual.
    """

    def __init__(self, exchange: Any, check: ResultCheck) -> None:
        self._exchange, self._check, self.has_cleared = exchange, check, False
        self._alert = self._taint = self._rollbacks = 0

    def take(self, step: Step, source: Array, target: Array) -> None:
        """Take a step of the exchange; collective."""
        if self._check.found[0]:
            self._note_bad_mean()
        if self._alert and not self._admits(source):
            self._rolled_back(step, source, target)
        else:
            step(source, target)
            self._check.look(target)

    def _note_bad_mean(self) -> None:
        self._alert, self._taint, self._check.found[0] = _ALERT_STEPS, self._taint or _UNKNOWN, 0

    def _admits(self, source: Array) -> bool:
        """Return whether this gradient may join the residual, which is cleared if it is worse."""
        own = np.array([worst_entry(source)], np.float32)
        worst = int(self._exchange.comm.allreduce(own, "max")[0])
        if self._taint == _UNKNOWN:
            self._taint = worst or NAN
        self._alert = _ALERT_STEPS if worst else self._alert - 1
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
        return {KEY: f"{self._alert} {self._taint} {self._rollbacks}"} if self._alert else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the counters."""
        self._alert, self._taint, self._rollbacks = map(int, state.get(KEY, "0 0 0").split())


def _clear(state: dict[str, Any], names: Container[str]) -> None:
    for name, value in state.items():
        if isinstance(value, dict):
            _clear(value, names)
        elif name in names and value.size:
            memory_of(value).clear(value)
