"""Keeps a step whose mean is not finite out of the later steps of a compressor.

A loop skips such a step, but its finite entries are as wrong, and would arrive later. Asking all
ranks before every step, as `Exchange.finish` does with ``check``, would add a latency. So the first
bad step is only recognized by its mean, which all ranks share, and it taints the residual. For a
while, the ranks then compare their gradients before each step:

- If these are as bad as what the residual holds, the step is taken as usual. So a loop with a
  masked cell, whose every mean has a NaN, keeps its error feedback.
- If they are better, the residual is cleared first. A mean that can undo its last step does so.
- If they are worse, the step is rolled back. Clearing after each of many bad batches would lose
  every entry that waits for longer than their distance.
- If NaN is frequent, and the other entries have their usual size, it is a mask that comes and goes.
  Such a gradient counts as finite.
"""

from typing import Any

from paropt_hpc.exchange.transient_state import BAD_STEPS
from paropt_hpc.kernels.nonfinite import FINITE, INFINITE, NAN

_UNKNOWN = -1  # not finite; a quantizer turns an infinity into NaN
_OUTLIER = INFINITE + 1  # not finite, and the other entries are far too large as well
_OUTLIER_FACTOR = 16
_FREQUENT, _MEMORY = 0.25, 32  # a share of about so many steps
_ALERT_STEPS = 500  # after a bad one; a GradScaler overflows once in 2,000
_MAX_ROLLBACKS = 8  # in a row, after which the bad entries count as a mask


class NonfiniteSteps:
    """The counters behind these decisions, which are equal on all ranks; pure.

    Attributes
    ----------
    alert : int
        The steps before which the ranks must still compare their gradients.
    has_cleared : bool
        Whether the residual had to be cleared before the last of these steps.
    """

    alert: int
    _taint: int  # the worst that the residual holds
    _rollbacks: int
    _share: float  # of the recent steps that were bad
    _size: float  # the usual peak of a sample of the gradients

    def __init__(self) -> None:
        self.has_cleared = False
        self.load_state_dict({})

    @property
    def was_bad(self) -> bool:
        """Whether the last step that it knows of was not finite."""
        return self.alert == _ALERT_STEPS

    @property
    def has_admitted_bad(self) -> bool:
        """Whether the last step was bad, and has not been rolled back."""
        return bool(self._taint) and not self._rollbacks

    def may_be_mask(self, worst: int) -> bool:
        """Return whether such a gradient, after a bad one, suggests that both have a mask."""
        return worst == NAN or (worst != FINITE and self._share > _FREQUENT)

    def note_bad_mean(self) -> None:
        """Note a bad step that was taken as usual."""
        if not self.alert:
            self.load_state_dict({})
        self.alert = _ALERT_STEPS
        self._taint = self._taint or _UNKNOWN

    def judge(self, worst: float, size: float) -> int:
        """Return how bad the next step is, from the worst entry and the peak of any rank."""
        self.alert = _ALERT_STEPS if worst else self.alert - 1
        self._share += (bool(worst) - self._share) / _MEMORY
        is_outlier = worst and size > _OUTLIER_FACTOR * self._size > 0
        if not self._size or (self._taint and not worst):
            self._size = size
        elif self._taint or not worst:  # under a lasting mask, there are no finite steps to go by
            self._size = max(0.98 * self._size, min(size, 2 * self._size))
        return _OUTLIER if is_outlier else int(worst)

    def admits(self, worst: int) -> bool:
        """Return whether such a gradient may join the residual, and set `has_cleared`."""
        if self._taint == _UNKNOWN:
            self._taint = worst or NAN
        if worst == NAN and not self._taint and self._share > _FREQUENT:
            worst = FINITE
        self.has_cleared = worst < self._taint
        if worst > self._taint and self._rollbacks < _MAX_ROLLBACKS:
            self._rollbacks += 1
            return False
        self._taint, self._rollbacks = worst, 0
        return True

    def state_dict(self) -> dict[str, Any]:
        """Return the counters, or nothing in a finite run."""
        counters = [self.alert, self._taint, self._rollbacks, self._share, self._size]
        return {BAD_STEPS: counters} if self.alert else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the counters."""
        self.alert, self._taint, self._rollbacks, self._share, self._size = state.get(
            BAD_STEPS, [0] * 5
        )
