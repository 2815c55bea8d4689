"""Notice what a user's loop does that a parameter server cannot honor.

Workers report their findings with their next message, so that the leader warns once for all. A
finding that proves a wrong result ends the phase with an error on all ranks.
"""

import logging
import zlib
from contextlib import suppress
from enum import IntFlag, auto
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError, on_every_rank
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.train.optimizers import Optimizer
from paropt_hpc.train.strategies.torch_optimizer import TorchOptimizer

_log = logging.getLogger(__name__)


class Finding(IntFlag):
    """The reasons for a warning or an error."""

    PARAMETERS = auto()
    SETTINGS = auto()
    SCHEDULER = auto()
    NEW_PARAMETERS = auto()
    FEW_WORKERS = auto()
    NO_PREDICTION = auto()
    SKIPPED = auto()
    LEFT = auto()
    GROUP = auto()
    LOADER = auto()
    CHECKPOINT = auto()
    OTHER_DATA = auto()
    UNEQUAL_SETTINGS = auto()


#: The others may be harmless, as a loop is that changes its parameters and restores them.
REFUSED = Finding.SETTINGS | Finding.SCHEDULER | Finding.NEW_PARAMETERS

_TEXTS = {
    Finding.PARAMETERS: "a worker has changed its parameters, which the server overwrites; call no "
    "optimizer.step() in the loop, clamp inside the optimizer (in PyTorch by "
    "register_step_post_hook), and make other changes between epochs on all ranks",
    Finding.SETTINGS: "a worker has changed the learning rate, another setting or the state of its "
    "optimizer, but only the server's counts; give the server the schedule (in PyTorch by "
    "scheduler=), and make other changes and load checkpoints between epochs on all ranks",
    Finding.UNEQUAL_SETTINGS: "the optimizers of the ranks differ in their settings or state, and "
    "only the server's counts; make changes and load checkpoints between epochs on all ranks",
    Finding.SCHEDULER: "the loop steps a scheduler that the server also steps after each update; "
    "remove scheduler.step(), or leave out scheduler= if it counts epochs",
    Finding.NEW_PARAMETERS: "the server does not train parameters that were unfrozen or added to "
    "the optimizer after the start; make a new ParameterServer and Replica after such a change",
    Finding.FEW_WORKERS: "only some workers fill the updates, since others have finished, so the "
    "model drifts toward the data of the longest shards; give all workers the same number of "
    "steps, or let the server deal out the batches, by Replica.batches or Replica.tasks",
    Finding.NO_PREDICTION: "a copy of the optimizer does not move the parameters that it is given, "
    "so the server cannot speculate and its updates are synchronous from now on; let apply change "
    "its argument, or pass a PyTorch optimizer itself instead of wrapping it",
    Finding.SKIPPED: "a worker has taken no step for its part of a batch, so that update goes "
    "without it; to accumulate gradients, use larger batches and split each part inside the loop",
    Finding.LEFT: "a worker has left the loop over the batches by break or an exception, which "
    "ends the epoch early on all ranks",
    Finding.GROUP: "a batch is not one update with this policy and group, so the learning rate and "
    "schedule of a single process do not carry over; pass policy='speculate'",
    Finding.LOADER: "the server deals out each batch when it is needed, so the DataLoader's "
    "num_workers and any __iter__ of its own are not used; if loading is slow, start more ranks",
    Finding.CHECKPOINT: "a worker's state_dict lacks the server's updates of the current epoch, "
    "and so do those of its optimizer and scheduler; save a checkpoint after the loop over the "
    "batches, or after finish",
    Finding.OTHER_DATA: "the ranks seem to have different data, or batches in different orders, so "
    "an epoch repeats some samples and misses others; give every rank all of the data, split it by "
    "the same seed, and pass the DataLoader itself or batches of indices",
}


def checksum(vector: Array) -> int:
    """Return the sum of a vector's words, which float64 holds exactly; -1 on a GPU."""
    if not isinstance(vector, np.ndarray):
        return -1
    words = np.ascontiguousarray(vector).view("u1" if vector.itemsize % 4 else "u4")
    return int(np.sum(words, dtype=np.uint64)) % (2**53 - 1)


class LoopChecks:
    """What one rank has `found`; `fingerprint` is of its parameters and settings in a new phase."""

    _of_all = Finding(0)

    def __init__(self, optimizer: Optimizer, alone: bool) -> None:
        self._optimizer, self._alone = optimizer, alone  # a single rank honors every change
        self.found = self._warned = Finding(0)
        self._scheduled: int | None = None
        self.end_phase()

    def end_phase(self) -> None:
        """Allow changes, as long as all ranks make them."""
        self.fingerprint: tuple[int, int] | None = None
        self._pulled: tuple[int, list[Any]] | None = None
        self._gradients = self._late_gradients = 0
        self._some_left = False
        self._scheduled = self._scheduler_steps()

    def watch_checkpoints(self) -> None:
        """Notice when the loop asks PyTorch's optimizer for its state; on workers only."""
        if isinstance(self._optimizer, TorchOptimizer):
            with suppress(AttributeError):  # a wrapper need not have hooks
                self._optimizer.inner.register_state_dict_pre_hook(self.note_checkpoint)

    def note_checkpoint(self, *_: object) -> None:
        """Note that a worker's state is read, which is stale during a phase."""
        if self.fingerprint is not None:
            self.found |= Finding.CHECKPOINT

    def remember(self, params: Array) -> None:
        """Note what a worker hands to the user's loop."""
        self._scheduled = self._scheduler_steps()
        if not self._alone:
            self._pulled = checksum(params), self._settings()

    def compare(self, params: Array) -> None:
        """Look for changes when the user's loop calls again."""
        if self._scheduled is not None and self._scheduler_steps() == self._scheduled + 1:
            self.found |= Finding.SCHEDULER
        if self._alone:
            return
        if self._pulled is not None:
            if checksum(params) != self._pulled[0]:
                self.found |= Finding.PARAMETERS
            if self._settings() != self._pulled[1] and Finding.SCHEDULER not in self.found:
                self.found |= Finding.SETTINGS
        torch = self._optimizer if isinstance(self._optimizer, TorchOptimizer) else None
        if torch and torch.unbound():
            self.found |= Finding.NEW_PARAMETERS
        if self.fingerprint is None:
            settings = repr(torch and (torch.settings(), torch.count_states()))
            self.fingerprint = checksum(params), zlib.crc32(settings.encode())

    def compare_ranks(self, comm: Communicator, leader: int) -> None:
        """Warn of changes that only some ranks made before this phase; collective, at its end."""
        *columns, found = comm.gather_vectors([*(self.fingerprint or (-1, -1)), self.found]).T
        self._of_all = Finding(int(np.bitwise_or.reduce(found.astype(int))))
        if comm.rank == leader:
            findings = Finding.PARAMETERS, Finding.UNEQUAL_SETTINGS
            for column, finding in zip(columns, findings, strict=True):
                if len(set(column) - {-1}) > 1:
                    self.found |= finding
            self.warn(self._of_all, ends=True)

    def refuse(self) -> None:
        """Raise ConfigError for what the server has ignored; on all ranks, after a phase."""
        refused = (self.found | self._of_all) & REFUSED
        self.found &= ~REFUSED
        self._of_all = Finding(0)
        for finding in refused:
            raise on_every_rank(ConfigError(_TEXTS[finding]))

    def _scheduler_steps(self) -> int | None:
        if not isinstance(self._optimizer, TorchOptimizer):
            return None
        return getattr(self._optimizer.scheduler, "last_epoch", None)

    def _settings(self) -> list[Any]:
        if isinstance(self._optimizer, TorchOptimizer):
            return self._optimizer.settings()
        settings = []
        for name in "lr", "weight_decay", "momentum", "betas":
            with suppress(Exception):  # a worker's schedule need not work, since it is never used
                settings.append(repr(getattr(self._optimizer, name)))
        return settings

    def count_arrival(self, leaves: bool, workers: int) -> None:
        """Notice on the leader that some workers go on with their shards long after others."""
        self._some_left |= leaves
        self._gradients += not leaves
        self._late_gradients += self._some_left and not leaves
        # Equally fast workers also end a few steps apart, and more so after many.
        if self._late_gradients > min(max(2 * workers, self._gradients / 50), 20 * workers):
            self.found |= Finding.FEW_WORKERS

    def warn(self, reported: int = 0, *, ends: bool = False) -> None:
        """Log each finding of this rank or of a worker once, unless the phase `ends` by it."""
        if not (self.found or reported):
            return
        for finding in (self.found | reported) & ~self._warned & ~(REFUSED if ends else Finding(0)):
            self._warned |= finding
            _log.warning("paropt: %s", _TEXTS[finding])
