"""Learning-rate schedules: pure functions from the step, counted from 0, to the rate.

Each is a small frozen object, callable and printable. `LinearScaling` wraps any other one.
"""

import math
from abc import abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.errors import ConfigError
from paropt_hpc.settings import Choice, NotNegative, PositiveFloat


class ScheduleConfig(Choice):
    """Settings of the rate, in the table ``[train]``: constant, unless they name a schedule."""

    discriminator = "schedule"
    schedule: str = "constant"  # how the learning rate falls
    lr: PositiveFloat = 0.1  # learning rate at the start; the default follows data and compressor

    def make_schedule(self, epochs: int, updates_per_epoch: int) -> float | Callable[[int], float]:
        """Return the rate, or the schedule for a run of so many epochs."""
        return self.lr


class DecayConfig(ScheduleConfig):
    """Settings common to all schedules that are not constant."""

    schedule_epochs: PositiveFloat | None = None  # length of a period; by default the whole run

    def make_schedule(self, epochs: int, updates_per_epoch: int) -> Callable[[int], float]:
        """Return the schedule for a run of so many epochs."""
        return self._decay(max(1, round((self.schedule_epochs or epochs) * updates_per_epoch)))

    @abstractmethod
    def _decay(self, steps: int) -> Callable[[int], float]:
        """Return the schedule with this period or length."""


class _Decay:
    """Base of the schedules, which checks their counts."""

    def __post_init__(self) -> None:
        for name in "period", "steps", "growth":
            if (value := vars(self).get(name, 1)) < 1:
                raise ConfigError(f"{name} must be at least 1, got {value}")


@whole_numbers
@dataclass(frozen=True)
class StepDecay(_Decay):
    """Multiply the rate by `factor` every `period` steps."""

    lr: float
    period: int
    factor: float = 0.1

    def __call__(self, step: int) -> float:
        """Return the rate of step `step`."""
        return self.lr * self.factor ** (step // self.period)


class StepDecayConfig(DecayConfig):
    """Multiply the rate by `schedule_factor` at the end of each period."""

    schedule: Literal["step"] = "step"
    schedule_factor: PositiveFloat = 0.1  # factor on the rate, per period

    def _decay(self, steps: int) -> StepDecay:
        return StepDecay(self.lr, steps, self.schedule_factor)


@whole_numbers
@dataclass(frozen=True)
class Exponential(_Decay):
    """Multiply the rate by `factor` over every `period` steps, smoothly."""

    lr: float
    period: int
    factor: float = 0.1

    def __call__(self, step: int) -> float:
        """Return the rate of step `step`."""
        return float(self.lr * self.factor ** (step / self.period))


class ExponentialConfig(DecayConfig):
    """Multiply the rate by `schedule_factor` over each period, smoothly."""

    schedule: Literal["exponential"] = "exponential"
    schedule_factor: PositiveFloat = 0.1  # factor on the rate, per period

    def _decay(self, steps: int) -> Exponential:
        return Exponential(self.lr, steps, self.schedule_factor)


@whole_numbers
@dataclass(frozen=True)
class Polynomial(_Decay):
    """Fall from `lr` to `end` in `steps` steps, as a power of the share of steps left."""

    lr: float
    steps: int
    power: float = 1.0
    end: float = 0.0

    def __call__(self, step: int) -> float:
        """Return the rate of step `step`; `end` from the last one on."""
        left = max(0.0, 1 - step / self.steps)
        return float(self.end + (self.lr - self.end) * left**self.power)


class PolynomialConfig(DecayConfig):
    """Fall to `lr_end` as a power of the share of the run that is left."""

    schedule: Literal["polynomial"] = "polynomial"
    schedule_power: PositiveFloat = 1.0  # 1 is a straight line
    lr_end: NotNegative = 0.0  # the last rate

    def _decay(self, steps: int) -> Polynomial:
        return Polynomial(self.lr, steps, self.schedule_power, self.lr_end)


@whole_numbers
@dataclass(frozen=True)
class Cosine(_Decay):
    """Fall from `lr` to `end` in `steps` steps along half a cosine [1]_, equation 5.

    References
    ----------
    .. [1] I. Loshchilov, F. Hutter, "SGDR: stochastic gradient descent with warm restarts",
       ICLR 2017.
    """

    lr: float
    steps: int
    end: float = 0.0

    def __call__(self, step: int) -> float:
        """Return the rate of step `step`; `end` from the last one on."""
        done = min(1.0, step / self.steps)
        return self.end + (self.lr - self.end) * (1 + math.cos(math.pi * done)) / 2


class CosineConfig(DecayConfig):
    """Fall to `lr_end` along half a cosine."""

    schedule: Literal["cosine"] = "cosine"
    lr_end: NotNegative = 0.0  # the last rate

    def _decay(self, steps: int) -> Cosine:
        return Cosine(self.lr, steps, self.lr_end)


@whole_numbers
@dataclass(frozen=True)
class WarmRestarts(_Decay):
    """Repeat `Cosine` from the top, every period `growth` times as long as the last [1]_.

    References
    ----------
    .. [1] I. Loshchilov, F. Hutter, "SGDR: stochastic gradient descent with warm restarts",
       ICLR 2017, section 3.
    """

    lr: float
    period: int
    growth: int = 2
    end: float = 0.0

    def __call__(self, step: int) -> float:
        """Return the rate of step `step`."""
        period = self.period
        while step >= period:
            step -= period
            period *= self.growth
        return Cosine(self.lr, period, self.end)(step)


class WarmRestartsConfig(DecayConfig):
    """Repeat the cosine from the top, with periods twice as long each time."""

    schedule: Literal["restarts"] = "restarts"
    lr_end: NotNegative = 0.0  # the last rate of a period

    def _decay(self, steps: int) -> WarmRestarts:
        return WarmRestarts(self.lr, steps, end=self.lr_end)


@whole_numbers
@dataclass(frozen=True)
class LinearScaling:
    """Scale a rate with the batch, and reach it by a linear warm-up.

    A batch ``factor`` times as large uses ``factor`` times the rate [1]_. The rate rises to it
    linearly in the first ``warmup_steps`` steps, because it is too large for initial parameters.

    References
    ----------
    .. [1] P. Goyal et al., "Accurate, large minibatch SGD: training ImageNet in 1 hour",
       2017, sections 2.1 and 2.2.
    """

    lr: float | Callable[[int], float]  # rate or schedule for the base batch
    factor: float = 1.0  # global batch over base batch
    warmup_steps: int = 0  # steps until the scaled rate is reached

    def __post_init__(self) -> None:
        if self.warmup_steps < 0:
            raise ConfigError(f"warmup_steps must be at least 0, got {self.warmup_steps}")

    def __call__(self, step: int) -> float:
        """Return the rate of step `step`."""
        target = (self.lr(step) if callable(self.lr) else self.lr) * self.factor
        if step >= self.warmup_steps:
            return target
        return target * (step + 1) / self.warmup_steps
