"""Ranks train alone, and average a different part of their parameters in each step."""

from typing import Literal

from paropt_hpc.train import Strategy, StrategyConfig


class PartialAveraging(Strategy):
    """Averages each parameter once in `parts` steps."""

    def __init__(self, comm, optimizer, parts):
        super().__init__(comm, optimizer)
        self.parts = parts

    def step(self, params, gradient, samples=None):
        """Update the parameters, and average the part whose turn it is."""
        self.optimizer.update(params, gradient)
        part = params[self.optimizer.steps % self.parts :: self.parts].copy()
        self.comm.allreduce(part, "mean")
        params[self.optimizer.steps % self.parts :: self.parts] = part

    def finish(self, params):
        """Make the ranks equal."""
        self.comm.allreduce(params, "mean")


class PartialAveragingConfig(StrategyConfig):
    """Keys of ``[strategy]``."""

    name: Literal["partial-averaging"] = "partial-averaging"
    parts: int = 10

    def build(self, parts):
        """Return the strategy."""
        return PartialAveraging(parts.comm, parts.optimizer(), self.parts)
