"""Early stopping: end a run when a metric has not improved for a while."""

import math
from typing import Any

from paropt_hpc.train.config import EarlyStoppingConfig
from paropt_hpc.train.evaluation import MINIMIZED


class EarlyStopping:
    """Keeps the `best` value of a metric, and the epochs that the run has `waited` since."""

    def __init__(self, settings: EarlyStoppingConfig) -> None:
        self._settings = settings
        minimizes = settings.mode == "min" if settings.mode else settings.metric in MINIMIZED
        self._sign = 1.0 if minimizes else -1.0
        self.best = self._sign * math.inf
        self.waited = 0

    def update(self, value: float) -> None:
        """Record the value of an epoch; NaN is no improvement."""
        if self._sign * value < self._sign * self.best - self._settings.min_delta:
            self.best, self.waited = value, 0
        else:
            self.waited += 1

    @property
    def stopped(self) -> bool:
        """Whether the run should end."""
        return self.waited >= self._settings.patience

    def state_dict(self) -> dict[str, Any]:
        """Return the state that `load_state_dict` restores."""
        return {"best": self.best, "waited": self.waited}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a saved state."""
        self.best, self.waited = float(state["best"]), int(state["waited"])
