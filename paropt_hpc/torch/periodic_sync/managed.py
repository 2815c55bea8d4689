"""`PeriodicSync` in a loop that is not its own: it decides which pauses send the residuals.

Early in a run they hold much of what was learnt, so the final model needs them. But they cost as
much as 64 steps, which frequent evaluations cannot afford.
"""

import dataclasses
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from torch import Tensor, nn
from torch.distributed.checkpoint.stateful import Stateful
from torch.optim import Optimizer

from paropt_hpc.torch.periodic_sync.settings import DENSITY
from paropt_hpc.torch.periodic_sync.state import resuming
from paropt_hpc.torch.periodic_sync.state.record import Record
from paropt_hpc.torch.periodic_sync.sync import PeriodicSync
from paropt_hpc.torch.periodic_sync.tensors import checksum
from paropt_hpc.torch.periodic_sync.trees import converted
from paropt_hpc.train.delay import MAX_WAIT_LOCAL


@dataclasses.dataclass
class Pauses:
    """The steps at which the ranks last became equal, and last did so with their residuals."""

    last: int = 0
    flushed: int = 0

    def state_dict(self) -> dict[str, Any]:
        """Return both steps."""
        return dataclasses.asdict(self)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore both steps."""
        vars(self).update(state)


class ManagedSync(PeriodicSync):
    """For ranks that all take the same steps; methods are collective."""

    def __init__(self, model: nn.Module, optimizers: Iterable[Optimizer], **options: Any) -> None:
        super().__init__(model, optimizers, **options)
        self.exchanges = self._team.count > 1
        self._wait = self.local_steps / options.get("density", DENSITY)
        self._pauses = Pauses()
        self._unfinished: tuple[list[int], Record, Pauses] | None = None

    def step(self) -> None:
        """See `PeriodicSync.step`."""
        self._unfinished = None
        super().step()

    def pause(self, share: float | None = None) -> None:
        """Make the ranks equal; free if they still are.

        The residuals are sent if the steps since the last pause have cost as much, or if those
        since they were last sent are more than `share` of the run.
        """
        pauses = self._pauses
        flush = self.steps - pauses.last >= self._wait or (
            share is not None and self.steps - pauses.flushed > share * self.steps
        )
        if flush or pauses.last != self.steps:
            self._check_all_pause()
            self.synchronize(flush=None if flush else False)
            self._pauses = Pauses(self.steps, self.steps if flush else pauses.flushed)

    def finish(self) -> None:
        """Make the final model; checkpoints of it extend the run as if it had not ended."""
        self.pause()
        pauses, state = self._pauses, None
        if self.exchanges and pauses.flushed < self.steps < self._wait / MAX_WAIT_LOCAL:
            with self._working():
                state = self._records.collect(self.steps, lasting=False)
                del state["optimizer"]
                state = converted(state, Tensor, lambda tensor: tensor.to("cpu", copy=True))
        self.pause(0)
        if state is not None:
            self._unfinished = self._checksums(), state, pauses

    def write(self, folder: Path, framework: Stateful) -> None:
        """Save after a pause."""
        earlier: Record = {}
        pauses = self._pauses
        if self._unfinished is not None and self._unfinished[0] == self._checksums():
            _, earlier, pauses = self._unfinished
        self._check_all_pause()
        with self._working():
            others = {"pauses": pauses, "framework": framework}
            resuming.save(self._everybody(), self._records, folder, self.steps, others, earlier)

    def read(self, folder: Path, framework: Stateful) -> bool:
        """Load what `write` has saved; return whether the folder has it."""
        with self._working():
            others = {"pauses": self._pauses, "framework": framework}
            steps = resuming.load(self._everybody(), self._records, folder, others)
        if steps is not None:
            self.steps, self._unfinished = steps, None
        return steps is not None

    def _checksums(self) -> list[int]:
        return [checksum(one) for one in [*self._replica.params, *self._replica.model.buffers()]]
