"""The interface of strategies whose ranks do not take steps together."""

import math
from abc import abstractmethod
from collections.abc import Callable, Iterator
from typing import NamedTuple

from paropt_hpc.kernels.arrays import Array
from paropt_hpc.train.strategies.base import Strategy


class Outcome(NamedTuple):
    """The result of a phase, the same on all ranks."""

    reached: int  # number of the first task that has not been done
    loss: float  # mean over the samples of the phase
    signal: int  # the highest of any rank, 0 for none
    faulty: int  # a rank whose loss was not finite, else -1


class Asynchronous(Strategy):
    """A strategy whose ranks synchronise only at the end of a phase.

    In the training loop every rank processes the tasks that a phase assigns to it::

        for task in strategy.phase(params, tasks, last):
            ...
            strategy.tell(loss)
            strategy.step(params, gradient, samples)

    Task ``t`` is part ``t % workers`` of global batch ``t // workers``. In a loop of your own,
    workers call `step` as often as they like; at the end all ranks call `finish` or
    `end_epoch`. With a parameter server, prefer `Replica.batches`, which runs a phase.
    """

    workers: int  # the first so many ranks compute gradients
    outcome = Outcome(0, math.nan, 0, -1)  # of the last phase
    #: called on every rank during a phase; returns the number of a signal that should end it, or 0
    signal: Callable[[], int] = staticmethod(lambda: 0)
    _loss = 0.0

    @property
    def works(self) -> bool:
        """Whether this rank computes gradients."""
        return self.comm.rank < self.workers

    def tell(self, loss: float) -> None:
        """Set the loss on this rank's samples, which the next `step` reports; local."""
        self._loss = loss

    @abstractmethod
    def phase(self, params: Array, tasks: range, last: bool) -> Iterator[int]:
        """Yield this rank's tasks; collective, until the iterator is exhausted.

        Each of `tasks`, a range of step 1, is done by one rank, and `params` change in place. A
        signal or a non-finite loss on any rank ends the phase early; a signal does so at a multiple
        of `workers`. The `last` phase ends an epoch.
        """
