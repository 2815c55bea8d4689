"""Mistakes in a user's loop: a `Replica` refuses those that it can prove, and warns of others."""

import logging
import weakref
from collections.abc import Iterable
from typing import Any, ClassVar

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.runs.checkpoint import flatten
from paropt_hpc.train.strategies import Strategy

_log = logging.getLogger(__name__)

_IDLE_STEPS = 50  # for loops that never call `finish`
_SAMPLED = 1024  # entries that show whether the changes of other ranks arrive


class UnchangedParameters:
    """Notices a loop that updates other arrays than those which the replica averages."""

    def __init__(self, comm: Communicator, flat: NDArray[Any]) -> None:
        self._comm, self._steps = comm, 0
        self._sample = flat[:: 1 + flat.size // _SAMPLED]  # a view
        self._initial = self._sample.copy()
        self._settled = self._agreed = False

    def step(self, pairs: Iterable[tuple[NDArray[Any], NDArray[Any]]]) -> None:
        """Compare each parameter with what the last step left, until one has changed; local."""
        if self._settled:
            return
        self._steps += 1
        self._settled = not all(np.array_equal(*pair, equal_nan=True) for pair in pairs)
        due = self._steps == _IDLE_STEPS and not self._settled and self._comm.rank == 0
        if due and np.allclose(self._sample, self._initial, rtol=1e-4, atol=0, equal_nan=True):
            self._warn()

    def finish(self) -> None:
        """Warn if no rank has changed its parameters; collective."""
        if self._agreed:
            return
        settled, steps = self._comm.gather_vectors([self._settled, self._steps]).max(axis=0)
        if steps and not settled and self._comm.rank == 0:
            self._warn()
        self._settled = self._agreed = bool(steps)

    def _warn(self) -> None:
        self._settled = True
        _log.warning(
            "paropt: the parameters of a Replica have not changed in %d steps, so the ranks may be "
            "training alone; update them in place, as by w -= ..., or use Averager for w = w - ...",
            self._steps,
        )


class SharedState:
    """Refuses replicas that take turns with one optimizer or strategy that has vectors of state."""

    # By the id of an optimizer; every strategy has one, if only an idle one.
    _last: ClassVar[weakref.WeakValueDictionary[int, "SharedState"]] = weakref.WeakValueDictionary()

    def __init__(self, strategy: Strategy) -> None:
        self._strategy = strategy
        self._stepped = self._checked = False

    def step(self) -> None:
        """Note a step of this replica; local."""
        strategy, key = self._strategy, id(self._strategy.optimizer)
        last, self._last[key] = self._last.get(key, self), self
        if self._stepped and last is not self and not self._checked:
            part = strategy if last._strategy is strategy else strategy.optimizer
            if any(map(np.ndim, flatten(part.state_dict()).values())):
                raise ConfigError(
                    f"two replicas take turns with one {type(part).__name__}, which mixes up the "
                    "states of their models; make one for each"
                )
            self._checked = last._checked = True
        self._stepped = True
