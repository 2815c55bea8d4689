"""The loss scale, which keeps small gradients from underflow in float16."""

import math
from typing import Any

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.errors import ConfigError


class LossScale:
    """A factor for gradients in float16, halved on overflow and doubled after a period without.

    In float16 magnitudes below 6e-8 become 0 and those above 65504 overflow. Gradients are
    multiplied by the factor before they are rounded, and divided by it afterwards [1]_, section
    3.2. A power of two changes no other bits.

    Parameters
    ----------
    scale : float
        Initial factor, above 0.
    period : int
        Steps without overflow after which the factor doubles; 0 keeps it constant.

    References
    ----------
    .. [1] P. Micikevicius et al., "Mixed precision training", ICLR 2018.
    """

    @whole_numbers
    def __init__(self, scale: float = 1024.0, period: int = 2000) -> None:
        if not (scale > 0 and math.isfinite(scale)):
            raise ConfigError(f"the loss scale must be above 0, got {scale}; for instance 1024")
        if period < 0:
            raise ConfigError(f"the period of the loss scale must be at least 0, got {period}")
        self.scale = scale
        self.period = period
        self._steps = 0  # without overflow since the last change

    def update(self, finite: bool) -> None:
        """Adapt the factor after a step, by whether its gradient was finite."""
        if self.period == 0:
            return
        self._steps = self._steps + 1 if finite else 0
        if not finite:
            self.scale /= 2
        elif self._steps == self.period:
            self.scale *= 2
            self._steps = 0

    def state_dict(self) -> dict[str, Any]:
        """Return the state that `load_state_dict` needs to resume exactly."""
        return {"scale": self.scale, "steps": self._steps}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a saved state."""
        self.scale, self._steps = float(state["scale"]), int(state["steps"])
