"""The policy ``speculate``: the updates of all-reduce, without waiting for their last gradients.

At a tuned learning rate, training oscillates along a few sharp directions, where one step of delay
ruins it. Momentum, by which DANA looks ahead (Hakimi et al., 2019), cannot predict that
oscillation. But every worker's gradient contains it, so a part of an update's gradients predicts
the update where it matters.

Pure, like `sequencer`, whose terms apply. An update is *open* from the assignment of its first task
until it is applied, which makes it *final*. `_server_slice` does the arithmetic.

There is no deadlock: the lowest free task is assigned first, and if no worker computes, that task
belongs to the oldest open update, which waits for nothing.
"""

from collections import Counter, deque

from paropt_hpc.errors import ConfigError
from paropt_hpc.train.strategies.sequencer import Action, Kind, Sequencer

SPECULATE = "speculate"
DEFAULT_BOUND = 4  # a worker that is four times slower needs 3
SYNCHRONOUS_STEPS = 100
_REFRESHES = 8  # of a speculation, while the gradients of one update arrive


def check_group(group: int, workers: int) -> None:
    """Raise ConfigError unless a group is left at its default or has a gradient per worker."""
    if group not in (1, workers):
        raise ConfigError(
            f"with the policy {SPECULATE!r} an update has one gradient for each of {workers} "
            f"workers, got group = {group}; leave it out, or use the policy 'wait'"
        )


class SpeculatingSequencer(Sequencer):
    """Keep each gradient in its own update, and answer pulls with a prediction of the open ones.

    Task ``t`` belongs to batch ``t // workers``, and each batch is one update. A pull waits until
    the update before its own has half of its gradients. No update stays open after a phase.

    Parameters
    ----------
    workers : int
    bound : int
        The most open updates that a pull is advanced through, at least 1.
    synchronous_steps : int, optional
        So many first updates are computed on final parameters, as in all-reduce.
    """

    #: if False, all further updates are computed on final parameters
    predicts = True

    def __init__(self, workers: int, bound: int, synchronous_steps: int | None = None) -> None:
        super().__init__(workers, bound, "wait", workers)
        self.policy = SPECULATE
        self._synchronous = SYNCHRONOUS_STEPS if synchronous_steps is None else synchronous_steps
        if self._synchronous < 0:
            raise ConfigError(f"synchronous_steps must be at least 0, got {synchronous_steps}")

    def open(self, tasks: range | None, flush: bool = True) -> None:
        """Begin a phase; see `Sequencer`. Its incomplete updates are always applied at its end."""
        super().open(tasks, flush)
        self._first = self._next
        self._oldest = self._first // self.workers  # the batch of the next final update
        self._arrived: Counter[int] = Counter()  # gradients, by open batch
        self._speculated = -1, 0  # the batch of the last speculation, and the gradients it lacked
        if tasks is None:  # a task is then only a place in an update
            self._computing = {worker: (self.version, worker) for worker in range(self.workers)}
            self._next = self.workers

    def arrive(
        self, worker: int, version: int = -1, samples: int = -1, *, more: bool = True
    ) -> list[Action]:
        """See `Sequencer`. A worker that comes without a gradient gives its task back."""
        if version < 0 and worker in self._computing:
            self._again = deque(sorted([*self._again, self._computing[worker][1]]))
        return super().arrive(worker, version, samples, more=more)

    def _settle(self, actions: list[Action]) -> None:
        while self._held:
            worker, push = self._held.popitem()
            batch = push.task // self.workers
            place = batch - self._oldest
            self._arrived[batch] += 1
            self.histogram[self.version + place - push.version] += 1
            actions += Action(Kind.SELECT, number=place), Action(Kind.ACCEPT, worker, push.samples)
        while not self._missing(self._oldest):
            self._update(actions)
        self._admit(actions)
        if len(self._parked) + len(self._left) == self.workers:
            while self._arrived:
                self._update(actions)
            self._close(actions)

    def _missing(self, batch: int) -> int:
        """Return how many gradients an open batch lacks; a phase may begin inside its first one."""
        return min(self.workers, (batch + 1) * self.workers - self._first) - self._arrived[batch]

    def _update(self, actions: list[Action]) -> None:
        super()._update(actions)
        del self._arrived[self._oldest]
        self._oldest += 1

    def _admit(self, actions: list[Action]) -> None:
        while self._parked and self._has_tasks:
            batch = (self._again[0] if self._again else self._next) // self.workers
            if not self._may_begin(batch):
                return
            self._speculate(batch, actions)
            worker, task = self._parked.pop(0), self._take()
            self._computing[worker] = self.version, task
            actions.append(Action(Kind.REPLY, worker, task))

    def _may_begin(self, batch: int) -> bool:
        ahead = batch - self._oldest
        if ahead == 0:
            return True
        if ahead > self.bound or self.version + ahead < self._synchronous or not self.predicts:
            return False
        return self._arrived[batch - 1] >= self._missing(batch - 1)

    def _speculate(self, batch: int, actions: list[Action]) -> None:
        """Predict the parameters for a batch, unless the last prediction knew nearly as much.

        The optimizer's passes per update thus do not grow with the number of workers.
        """
        missing = sum(map(self._missing, range(self._oldest, batch)))
        last, lacked = self._speculated
        if (
            batch != last
            or _REFRESHES * (lacked - missing) >= self.workers
            or lacked > missing == 0
        ):
            self._speculated = batch, missing
            actions.append(Action(Kind.SPECULATE, number=batch - self._oldest))

    def _take(self) -> int:
        if self._again:
            return self._again.popleft()
        self._next += 1
        return self._next - 1
