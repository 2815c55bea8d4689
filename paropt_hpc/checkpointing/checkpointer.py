"""Checkpoints for an mpi4py loop that a scheduler may stop, and start again on other nodes."""

import os
import sys
import time
from collections.abc import Container
from contextlib import ExitStack, closing
from functools import partial, reduce
from pathlib import Path
from typing import Any

from paropt_hpc._deprecation import logger
from paropt_hpc.averaging import Averager, traced
from paropt_hpc.averaging.structure import structure_of
from paropt_hpc.checkpointing.averagers import afresh, gossips, state_for
from paropt_hpc.checkpointing.leaves import Leaves, described, named, revived
from paropt_hpc.checkpointing.merging import Merger
from paropt_hpc.checkpointing.parts import Parts, part_of
from paropt_hpc.checkpointing.vote import STOP, DelayedVote, Vote
from paropt_hpc.comm._refusal import agree
from paropt_hpc.errors import ConfigError, DataError, DivergenceError, on_every_rank
from paropt_hpc.runs import Checkpoints, FolderLock, StopRequest, rank_part
from paropt_hpc.runs._workers import WORKERS
from paropt_hpc.runs.checkpoint import flatten, reading_seconds, saved_steps
from paropt_hpc.runs.resuming import exit_stopped

__all__ = ["Checkpointer"]


class Checkpointer:
    """Resume a loop with an `Averager`, save it every few minutes, and stop it after a signal.

    From the first `step` until `close`, SIGTERM, SIGUSR1 or Ctrl-C to any rank ends all ranks with
    a checkpoint and status 75. Gossip first continues for up to 32 steps or about two seconds, and
    its loop may end normally meanwhile. Without gossip, `step` reduces one number over all ranks.
    All calls but `close` are collective.

    Parameters
    ----------
    folder : str or Path
        Keeps the last two checkpoints. All nodes must share it.
    *averagers : Averager, or a list or dict of them
        Their states are saved too. One of them must span all ranks that use the folder.
    minutes : float
        The time from one checkpoint to the next.

    Attributes
    ----------
    steps : int
        The calls of `step` so far, including those before the restored checkpoint.

    Raises
    ------
    ConfigError
        If another job uses the folder.
    """

    def __init__(
        self, folder: str | os.PathLike[str], *averagers: Any, minutes: float = 5.0
    ) -> None:
        self._averagers: list[Averager] = list(named(averagers).values())
        if not self._averagers or not all(isinstance(one, Averager) for one in self._averagers):
            found = ", ".join(type(one).__name__ for one in self._averagers) or "none"
            raise ConfigError(
                f"expected Averagers after the folder, got {found}; pass arrays to restore and step"
            )
        comm = self._comm = max((one.comm for one in self._averagers), key=lambda one: one.size)
        traced.await_callbacks()
        with comm.raise_on_all_ranks():
            if not minutes >= 0:
                raise ConfigError(f"minutes must be 0 or more, got {minutes!r}")
        agree(comm, [str(folder), f"{len(self._averagers)} Averagers"], "pass the same arguments")
        self.steps, self._name, self._seconds = 0, str(folder), 60 * minutes
        self._store = Checkpoints(Path(folder).absolute(), comm)
        self._state: Any = None
        self._start: Leaves | None = None  # what `restore` was given
        self._stop: StopRequest | None = None
        self._held, self._is_locked = ExitStack(), False
        self._lock()
        self._held.enter_context(WORKERS.shielding())  # they start before the first step
        self._vote = (DelayedVote if gossips(self._averagers) and comm.size > 1 else Vote)(comm)
        self._due = time.monotonic() + self._seconds

    def restore(self, state: Any) -> Any:
        """Return the saved state in new arrays, or `state` itself if there is no checkpoint.

        On another number of ranks, or after leaving gossip, floating-point arrays that differed
        between ranks take their mean, and other numbers rank 0's value. Generators that differ
        between ranks, and arrays whose shapes did, stay as given.

        Parameters
        ----------
        state : nested lists, tuples, dicts and JAX's trees
            The values of a new run: arrays of NumPy, JAX or CuPy, numbers, and NumPy's random
            generators, which are set in place. None or a number may stand for a later array.

        Raises
        ------
        ConfigError
            If the checkpoint has other keys or shapes.
        DataError
            If all checkpoints are damaged.
        """
        comm = self._comm
        self._lock()
        with comm.raise_on_all_ranks():
            given = named(state)
            start = {name: described(one, name)._replace(read=None) for name, one in given.items()}
        if found := self._store.load():
            with comm.patience(comm.gather_scalars(comm.rank or reading_seconds(found.folder))[0]):
                steps, leaves = self._load(Parts(found.folder), start)
                with comm.raise_on_all_ranks():
                    for name, leaf in leaves.items():
                        given[name] = revived(leaf, given[name])
                        start[name] = start[name]._replace(nans=max(leaf.nans, start[name].nans))
            self.steps, state = steps, structure_of(state).rebuilt(state, iter(given.values()))
            self._say(f"resumed from {self._name} at step {steps}")
        elif self._last_step() >= 0:
            remedy = "restore one from a backup, or use another folder"
            raise on_every_rank(DataError(f"all checkpoints in {self._name} are damaged; {remedy}"))
        self._state, self._start = state, start
        return state

    def step(self, state: Any) -> None:
        """Call it last in each step; saves if it is time, and exits after a signal.

        Parameters
        ----------
        state : as in `restore`
            The values after this step.
        """
        stop = self._stop = self._stop or self._held.enter_context(StopRequest())
        self._state = state
        self.steps += 1
        if traced.has_callbacks:
            traced.await_callbacks()
        if decision := self._vote.decide(STOP if stop.number else time.monotonic() >= self._due):
            self.save()
            # A signal amid the save needs no second one, for which there may be no time.
            if decision == STOP or self._comm.gather_scalars(stop.number).any():
                self._say(f"stopped at step {self.steps}; saved in {self._name}")
                exit_stopped(self._comm)

    def save(self, state: Any = None) -> None:
        """Write a checkpoint now; raise DivergenceError instead if an array has turned NaN.

        Parameters
        ----------
        state : as in `restore`, optional
            By default that of the last call.
        """
        comm, self._state = self._comm, self._state if state is None else state
        self._lock()
        agree(comm, [f"step {self.steps}"], "save the same step")
        if self._start is None and (last := self._last_step()) > self.steps:
            text = f"{self._name} already has step {last}, and this is step {self.steps}"
            raise on_every_rank(ConfigError(f"{text}; call restore first, or use another folder"))
        with comm.raise_on_all_ranks():
            leaves = {name: described(one, name) for name, one in named(self._state).items()}
            self._check(leaves)
            run = [int(self.steps), comm.size, len(self._averagers), gossips(self._averagers)]
            own = {f"averager {i}": one.state_dict() for i, one in enumerate(self._averagers)}
            for name, one in flatten({"run": run, **own}, empty=True).items():
                leaves[name] = described(one, name)
        self._store.save(int(self.steps), {}, {rank_part(comm.rank): part_of(comm, leaves)})
        self._vote.note_save()
        self._due = time.monotonic() + self._seconds

    def close(self) -> None:
        """Give signals their former effect and release the folder, after training; local."""
        self._held.close()
        self._stop, self._is_locked = None, False

    def _lock(self) -> None:
        traced.await_callbacks()
        with self._comm.raise_on_all_ranks():
            if self._comm.rank == 0 and not self._is_locked:
                try:
                    self._store.folder.mkdir(parents=True, exist_ok=True)
                    self._held.enter_context(closing(FolderLock(self._store.folder)))
                except OSError as error:
                    raise DataError(
                        f"cannot write in {self._name}: {error.strerror}; use another folder"
                    ) from None
        self._is_locked = True

    def _last_step(self) -> int:
        steps = () if self._comm.rank else saved_steps(self._store.folder).values()
        return int(self._comm.gather_scalars(max(steps, default=-1))[0])

    def _load(self, parts: Parts, start: Leaves) -> tuple[int, Leaves]:
        """Load the Averagers if the state fits; return the steps, and the leaves to replace."""
        comm, read, merger = self._comm, partial(parts.leaves, "state"), None
        with comm.raise_on_all_ranks():
            steps, ranks, count, gossiped = parts.leaves("run", 0)["run"].load()
        if ranks != comm.size or (gossiped and not gossips(self._averagers)):
            merger = Merger(comm, ranks, read, start)
        with comm.raise_on_all_ranks():
            leaves = merger.leaves if merger else read(comm.rank)
            if text := _mismatch(leaves, start, merger.kept if merger else ()):
                raise ConfigError(
                    f"{text}; pass what was saved, or another folder than {self._name}"
                )
        for i, one in enumerate(self._averagers):
            one.load_state_dict(
                state_for(one, comm, ranks, partial(_nested, parts, f"averager {i}/"))
                if count == len(self._averagers)
                else afresh(
                    one, f"the checkpoint has {count} Averagers, not {len(self._averagers)}"
                )
            )
        return steps, leaves | (merger.means() if merger else {})

    def _check(self, leaves: Leaves) -> None:
        start = self._start or {}
        for name, leaf in leaves.items():
            # NaNs that the run began with are placeholders.
            if leaf.nans > (start[name].nans if name in start else 0):
                raise DivergenceError(
                    f"{name} has turned NaN by step {self.steps}, so nothing is saved; resume from "
                    "the last checkpoint with a lower learning rate"
                )
        if self._start is not None and self._comm.rank == 0 and (text := _mismatch(leaves, start)):
            remedy = "keep the keys and shapes fixed, or this script cannot resume"
            logger(__name__).warning("paropt: %s; %s", text, remedy)

    def _say(self, text: str) -> None:
        if self._comm.rank == 0:
            print(text, file=sys.stderr, flush=True)


def _nested(parts: Parts, prefix: str, rank: int) -> dict[str, Any]:
    state: dict[str, Any] = {}
    for name, leaf in parts.leaves(prefix, rank).items():
        _, *keys, last = name.split("/")
        reduce(lambda table, key: table.setdefault(key, {}), keys, state)[last] = leaf.load()
    return state


def _mismatch(saved: Leaves, start: Leaves, ignored: Container[str] = ()) -> str:
    """Return the first reason why the saved leaves cannot replace those of a new run, if any."""
    for name in saved | start:
        old, new = saved.get(name), start.get(name)
        if name in ignored or (old and new and (old.kind, new.kind) == ("array", "json")):
            continue
        was, now = (one.form if one else "nothing" for one in (old, new))
        if was != now:
            return f"for {name}, the checkpoint has {was}, but restore got {now}"
    return ""
