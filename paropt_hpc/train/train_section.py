"""The table ``[train]``: the optimisation, the same for any number of ranks."""

from collections.abc import Sequence
from typing import Literal

from paropt_hpc.settings import NotNegative, Positive, PositiveFloat
from paropt_hpc.train.optimizers import Optimizer, OptimizerConfig
from paropt_hpc.train.schedules import LinearScaling, ScheduleConfig


class TrainConfig(OptimizerConfig, ScheduleConfig):
    """The optimization; the keys of the optimizer and of the schedule are in the same table."""

    epochs: Positive = 10  # passes over the training part; by default more for a small table
    device: Literal["cpu", "gpu"] = "cpu"  # `gpu` needs CuPy and a GPU for each rank
    batch: Positive = 64  # samples per step, over all ranks
    accumulate: Positive = 1  # steps whose mean gradient makes one update; `allreduce` only
    base_batch: Positive | None = None  # batch that `lr` is for; larger ones scale it linearly
    warmup_epochs: NotNegative = 0.0  # epochs in which the rate rises to `lr`
    # largest norm of the mean gradient; in gossip, of a rank's or a node's
    clip_norm: PositiveFloat | None = None
    # skip updates with NaN or infinity; by default only with float16; `allreduce` only
    skip_nonfinite: bool | None = None

    def build(self, updates_per_epoch: int, layers: Sequence[slice]) -> Optimizer:
        """Return the optimizer with its schedule."""
        batch = self.batch * self.accumulate
        rate = LinearScaling(
            self.make_schedule(self.epochs, updates_per_epoch),
            factor=batch / (self.base_batch or batch),
            warmup_steps=round(self.warmup_epochs * updates_per_epoch),
        )
        return self.make_optimizer(rate, layers)
