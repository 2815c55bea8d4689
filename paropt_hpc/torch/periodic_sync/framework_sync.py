"""`PeriodicSync` in a loop that is not its own: it decides which pauses send the residuals.

Early in a run they hold much of what was learnt, so the final model needs them. But they cost as
much as 64 steps, which frequent evaluations cannot afford.

An early pause therefore sends them only at the end of the run, or if ``local_steps / density``
steps have passed since the last pause. Without ``total_steps`` any pause may be the last. They are
then also sent when the step count has doubled since they last were, or at a checkpoint or barrier
when it has grown by a quarter.
"""

import dataclasses
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.checkpoint.stateful import Stateful
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves

from paropt_hpc._util.nested import converted
from paropt_hpc.torch.periodic_sync.checks.watchdog import ErrorHints
from paropt_hpc.torch.periodic_sync.collective import Flag
from paropt_hpc.torch.periodic_sync.model_tensors import Replica
from paropt_hpc.torch.periodic_sync.settings import DENSITY
from paropt_hpc.torch.periodic_sync.state import resuming
from paropt_hpc.torch.periodic_sync.state.folder import RecordFolder
from paropt_hpc.torch.periodic_sync.state.model import named_parameters
from paropt_hpc.torch.periodic_sync.state.record import Record, Records, Saved
from paropt_hpc.torch.periodic_sync.sync import PeriodicSync
from paropt_hpc.torch.periodic_sync.tensor_consistency import checksums, local
from paropt_hpc.train.compression_delay import MAX_WAIT_LOCAL, describe_waiting


def belongs(record: Record, replica: Replica, records: Records) -> bool:
    """Return whether the record of rank 0 was saved with the present weights.

    Only their names tie the two together, and a user may copy another checkpoint over the one.

    The record of a finished run has the state before its last flush, and under ``final`` the
    checksums of the weights after it.
    """
    trained, saved = set(replica.params), record["model"]
    named = named_parameters(replica.model).items()
    if all(_same(saved.get(name), local(param)) for name, param in named if param in trained):
        return True
    if "final" in record:
        return bool(record["final"] == checksums(replica.params))
    # Without that entry the state of the optimizers, which a flush leaves alone, has to tell.
    then, now = (
        [one for name in sorted(state) for one in tree_leaves(state[name]) if torch.is_tensor(one)]
        for state in (record["optimizer"]["state"], records.optimizers.collect()["state"])
    )
    return len(then) == len(now) and all(map(_same, then, now))


def _same(saved: Tensor | None, present: Tensor) -> bool:
    """Compare values; the framework may have rounded them to another precision."""
    if saved is None or saved.shape != present.shape:
        return False
    present = present.cpu()
    dtypes = present.dtype, torch.bfloat16, torch.float16
    return any(torch.equal(saved.to(dtype).to(present.dtype), present) for dtype in dtypes)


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

    def __init__(
        self,
        model: nn.Module,
        optimizers: Iterable[Optimizer],
        remedies: ErrorHints,
        **options: Any,
    ) -> None:
        self._remedies = remedies
        super().__init__(model, optimizers, **options)
        self.exchanges = self._group.count > 1
        self._wait = self.local_steps / options.get("density", DENSITY)
        self._pauses = Pauses()
        self._unfinished: tuple[list[int], Record, Pauses] | None = None

    def step(self) -> None:
        """See `PeriodicSync.step`."""
        self._unfinished = None
        super().step()

    def expect(self, total_steps: int) -> None:
        """Warn if changes are sent too late for a run of this length; local."""
        if self._rounds and self._ranks.comm.rank == 0:
            describe_waiting(self.local_steps, self._rounds.scheme.density, total_steps)

    def expect_saves(self) -> None:
        """Refuse optimizers that could not be resumed, as early as possible; local."""
        if self.exchanges:
            self._validator.expect_saves()

    def has_missed_steps(self) -> bool:
        """Return whether the model has trained since the last `step`; local."""
        return self._watchdog is not None and self._watchdog.has_missed_steps()

    def all_stop(self, wanted: bool) -> bool:
        """Return True on all ranks in the same call, a few steps after any has `wanted` it."""
        return bool(self._agree(Flag.WANTS_STOP if wanted else Flag.NONE))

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
        if self._rounds:
            with self._working():
                self._rounds.remember_own_model()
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

    def check_finite(self) -> None:
        """Raise DivergenceError unless all ranks are fit for the framework to save them."""
        self._check_fit_to_save({})

    def write(self, folder: Path, framework: Stateful) -> None:
        """Save after a pause and `check_finite`. A frozen base is left to the framework."""
        earlier: Record = {"final": None}
        pauses = self._pauses
        if self._unfinished is not None and self._unfinished[0] == self._checksums():
            final, state, pauses = self._unfinished
            earlier = state | {"final": final[: len(self._replica.params)]}
        with self._working():
            comm, records = self._ranks.when_idle(), self._records
            with comm.raise_on_all_ranks():
                record = records.collect(self.steps, lasting=False) | earlier
                record |= resuming.extras(
                    {"pauses": pauses, "framework": framework}, records.device
                )
            # It belongs to one checkpoint of the framework, which may move or remove it.
            place = RecordFolder(str(folder), comm, keep=1)
            try:
                place.write_record(record, keeps_other_run=False)
            finally:
                place.unlock()

    def read(self, folder: Path, framework: Stateful) -> str:
        """Load what `write` has saved with the present weights; else return why not."""
        with self._working():
            place = RecordFolder(str(folder), self._ranks.when_idle())
            why = place.read(partial(self.__read, folder, framework))
        return "is missing" if why is None else why

    def __read(self, folder: Path, framework: Stateful, saved: Saved) -> str:
        comm = self._ranks.when_idle()
        with comm.raise_on_all_ranks():
            fits = comm.rank > 0 or belongs(saved.read(0), self._replica, self._records)
        if not comm.gather_scalars(fits).all():
            return "was saved with other weights than those just loaded, and is not used"
        others = {"pauses": self._pauses, "framework": framework}
        self.steps = resuming.load(comm, self._records, folder, others, saved)
        self._own_steps, self._unfinished = self.steps, None
        return ""

    def _checksums(self) -> list[int]:
        return checksums([*self._replica.params, *self._replica.model.buffers()])
