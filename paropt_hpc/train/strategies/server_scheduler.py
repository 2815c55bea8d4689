"""The order of events at a parameter server: who may pull, whose gradient is applied, and when.

Pure: no arrays, no messages, no clock. Workers arrive, with or without a gradient, and each
arrival yields the actions that every server carries out in the same order, so that all slices
of the parameters go through the same versions. Terms:

version
    number of updates so far.
staleness
    version at which a gradient is applied, minus the version it was computed on.
task
    the number of a shard to compute; each task of a phase is done exactly once.
phase
    from `open` until every worker is back and no task is left.

With ``wait`` and ``sync`` the bound holds, because the sequencer always keeps a valid schedule:
sorted by version, gradient i of those in flight is applied at version
``now + (filled + i) // group``. A pull is answered, and a gradient accepted, only if all
gradients in flight then stay within the bound. The oldest may always go first (earliest deadline
first), so there is no deadlock.

Without tasks, each worker has a shard of its own. A fast one would use its shard up, and leave the
model to the data of the slow ones. So a worker waits while it leads another by more than one step.
And nobody could repeat a dropped gradient, so ``drop`` then waits too. If its bound has no room for
a gradient of every worker, it *pools* them: ``workers - 1`` gradients make ``bound`` updates, about
as many as dropping would leave. The groups may then differ in size, but a round has ``workers``
gradients, so each worker takes every place in turn. All workers can thus compute at once, and may
meet after equally many steps: from the first one's pull on, each other adds at most one gradient.

With several servers, the first one decides. All ranks synchronize only after an epoch, for a
checkpoint and after a signal.

The policy ``speculate`` makes the updates of all-reduce, without waiting for their last gradients.
At a tuned learning rate, training oscillates in a dominant subspace, where one step of delay ruins
it. Momentum, by which DANA looks ahead (Hakimi et al., 2019), cannot predict that oscillation. But
every worker's gradient contains it, so a part of an update's gradients predicts the update where it
matters. An update is *open* from the assignment of its first task until it is applied, which makes
it *final*. The lowest free task is assigned first. If no worker computes, that task belongs to the
oldest open update, which waits for nothing, so there is no deadlock either.
"""

from bisect import bisect
from collections import Counter, deque
from collections.abc import Iterable
from enum import IntEnum
from typing import Any, NamedTuple

import numpy as np

from paropt_hpc._util.pickle_hooks import added_attributes
from paropt_hpc.errors import ConfigError

_COUNTERS = "version", "filled", "dropped", "blocked", "synchronisations"
POLICIES = ("drop", "wait", "sync")

SPECULATE = "speculate"
DEFAULT_BOUND = 4  # a worker that is four times slower needs 3
SYNCHRONOUS_STEPS = 100
_MAX_LEAD = 1  # in steps; equally fast workers never exceed it
_REFRESHES = 8  # of a speculation, while the gradients of one update arrive


class Kind(IntEnum):
    """The kind of an action."""

    ACCEPT = 0  # add the worker's gradient to the group; `number` is its samples
    DROP = 1  # receive the worker's gradient and discard it
    UPDATE = 2  # apply the group
    REPLY = 3  # send the worker the parameters and task `number`
    END = 4  # send the worker the parameters: the phase is over
    SELECT = 5  # the next gradient belongs to open update `number`, counted from the oldest
    SPECULATE = 6  # for the next replies, advance the parameters through `number` open updates


class Action(NamedTuple):
    """One step of every server."""

    kind: Kind
    worker: int = -1
    number: int = -1


class _Push(NamedTuple):
    version: int
    task: int
    samples: int


@added_attributes(_steps=lambda old: dict.fromkeys(range(old.workers), 0))
class Sequencer:
    """Order pushes and pulls so that no gradient is applied later than the bound allows.

    `ParameterServer` describes the arguments. `filled` counts the gradients in the current group,
    `histogram` those applied at each staleness, `dropped` those discarded, and `blocked` the
    arrivals that had to wait.
    """

    def __init__(self, workers: int, bound: int, policy: str = "drop", group: int = 1) -> None:
        if bound < 1:
            raise ConfigError(
                f"the staleness bound must be at least 1, got {bound}: with 0 a gradient would "
                "have to be computed on the version it is applied to, so only one worker at a "
                "time could compute; use strategy.name = 'allreduce' instead"
            )
        if policy not in POLICIES:
            raise ConfigError(
                f"the staleness policy must be one of {', '.join(POLICIES)}, got {policy!r}; "
                "ParameterServer also takes 'speculate'"
            )
        if group < 1:
            raise ConfigError(f"a group must have at least 1 gradient, got {group}")
        self.workers = workers
        self.bound = bound
        self.policy = policy
        self.group = group
        self.version = 0
        self.filled = 0
        self.histogram = np.zeros(bound + 1, np.int64)
        self.dropped = self.blocked = self.synchronisations = 0
        self.open(None)

    def open(self, tasks: range | None, flush: bool = True) -> None:
        """Begin a phase.

        `tasks`, a range of step 1, are assigned one by one. Without them the workers choose their
        work: they start at once with the common parameters, and leave when they are done. `flush`
        applies an incomplete group at the end, unless `stop` has ended the phase early.
        """
        self._tasks = tasks
        self._next = tasks.start if tasks is not None else 0
        self._stop = tasks.stop if tasks is not None else 0
        self._again: deque[int] = deque()  # tasks whose gradient was dropped
        self._flush = flush
        # By worker: the version it has pulled, and its task.
        self._computing: dict[int, tuple[int, int]] = {}
        if tasks is None:
            self._computing = {worker: (self.version, -1) for worker in range(self.workers)}
        self._held: dict[int, _Push] = {}  # pushed, but not yet accepted
        self._parked: list[int] = []  # workers that want parameters, in order of arrival
        self._left: list[int] = []  # workers that want no more
        self._steps = dict.fromkeys(range(self.workers), 0)  # of workers that have not left
        self._synchronising = False  # if True, no pull is answered until all are back
        self.closed = False

    @property
    def reached(self) -> int:
        """The number of the first task of the phase that has not been assigned."""
        return self._next

    @property
    def pools(self) -> bool:
        """Whether, without tasks, an update may have more than `group` gradients."""
        return self.policy == "drop" and self.workers - 1 > self.bound * self.group

    def arrive(
        self, worker: int, version: int = -1, samples: int = -1, *, more: bool = True
    ) -> list[Action]:
        """Record that a worker wants parameters or leaves, and return what the servers do.

        Its gradient is of so many `samples`, and was computed on `version`; -1 if it has none.
        `more` tells whether it may push again in this phase.
        """
        actions: list[Action] = []
        known, task = self._computing.pop(worker, (-1, -1))
        if version >= 0:
            if version != known:
                raise ValueError(f"worker {worker} pulled version {known} and pushed {version}")
            self._held[worker] = _Push(version, task, samples)
            self._steps[worker] += 1
        (self._parked if more else self._left).append(worker)
        if not more:
            del self._steps[worker]
        self._settle(actions)
        self.blocked += worker in self._held or (worker in self._parked and self._has_tasks)
        return actions

    def stop(self, multiple: int = 1) -> None:
        """Assign no new tasks, except to complete a multiple of so many."""
        self._stop = min(self._stop, -(-self._next // multiple) * multiple)

    def abandon(self) -> None:
        """Assign no more tasks, not even those whose gradient was dropped."""
        self._stop = self._next
        self._again.clear()

    def _settle(self, actions: list[Action]) -> None:
        """Append all actions that are possible now."""
        accepted = True
        while accepted:
            self._drop_stale(actions)
            accepted = self._accept_one(actions)
        if self._held and not self._synchronising and self.policy == "sync":
            self._synchronising = True
            self.synchronisations += 1
        if not self._held and not self._computing:
            self._synchronising = False
        self._admit(actions)
        if len(self._parked) + len(self._left) == self.workers and not self._held:
            self._close(actions)

    def _drop_stale(self, actions: list[Action]) -> None:
        for worker, push in list(self._held.items()):
            if self.version - push.version > self.bound:
                del self._held[worker]
                self.dropped += 1
                actions.append(Action(Kind.DROP, worker))
                if push.task >= 0:
                    self._again.append(push.task)

    def _accept_one(self, actions: list[Action]) -> bool:
        """Accept the oldest gradient that may be accepted; return whether there was one."""
        # More workers than the bound allows may start a phase with the same version. When all
        # are back, the oldest gradient goes first, and `_drop_stale` drops those that are late.
        by_age = sorted(self._held, key=lambda worker: self._held[worker].version)
        first = (w for w in by_age if not self._computing or self._fits_without(w))
        worker = next(first, None)
        if worker is None:
            return False
        push = self._held.pop(worker)
        self.histogram[self.version - push.version] += 1
        actions.append(Action(Kind.ACCEPT, worker, push.samples))
        self.filled += 1
        if self._version_after(self.filled) > self.version:
            self._update(actions)
        return True

    def _version_after(self, filled: int) -> int:
        """Return the version that so many gradients lead to, counted from the last update."""
        if self._tasks is not None or not self.pools:
            return self.version + filled // self.group
        # Update v is complete with gradient ceil(v * (workers - 1) / bound).
        before = -(-self.version * (self.workers - 1) // self.bound)
        return (before + filled) * self.bound // (self.workers - 1)

    def _update(self, actions: list[Action]) -> None:
        actions.append(Action(Kind.UPDATE))
        self.version += 1
        self.filled = 0

    def _fits_without(self, accepted: int) -> bool:
        """Return whether all others stay within the bound if this gradient is accepted first."""
        if self._drops:
            return True
        others = [push.version for worker, push in self._held.items() if worker != accepted]
        others += [version for version, _ in self._computing.values()]
        return self._fits(others, self.filled + 1)

    def _fits(self, versions: Iterable[int], filled: int) -> bool:
        ordered = sorted(versions)
        # Of the gradients of one version, the last is applied latest.
        return all(
            self._version_after(filled + bisect(ordered, version) - 1) - version <= self.bound
            for version in set(ordered)
        )

    def _admit(self, actions: list[Action]) -> None:
        """Answer the pulls of workers whose next gradients would stay within the bound."""
        for worker in self._in_pace():
            if worker in self._held:
                continue
            if self._synchronising or not self._has_tasks:
                return
            under_way = [version for version, _ in self._computing.values()]
            under_way += [push.version for push in self._held.values()]
            if not self._drops and not self._fits([*under_way, self.version], self.filled):
                return
            self._parked.remove(worker)
            task = -1 if self._tasks is None else self._take()
            self._computing[worker] = self.version, task
            actions.append(Action(Kind.REPLY, worker, task))

    def _in_pace(self) -> list[int]:
        """Return the parked workers, except for those that are ahead on their own shards."""
        if self._tasks is not None:
            return self._parked.copy()
        accepted = (steps - (worker in self._held) for worker, steps in self._steps.items())
        limit = min(accepted, default=0) + _MAX_LEAD
        return [worker for worker in self._parked if self._steps[worker] <= limit]

    @property
    def _drops(self) -> bool:
        return self.policy == "drop" and self._tasks is not None

    @property
    def _has_tasks(self) -> bool:
        return self._tasks is None or bool(self._again) or self._next < self._stop

    def _take(self) -> int:
        if self._again:
            return self._again.popleft()
        self._next += 1
        return self._next - 1

    def _close(self, actions: list[Action]) -> None:
        whole = self._tasks is None or self._next == self._tasks.stop
        if self._flush and whole and self.filled:
            self._update(actions)
        actions += [Action(Kind.END, worker) for worker in sorted(self._parked + self._left)]
        self.closed = True

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of the state that `load_state_dict` restores exactly."""
        counters = {name: getattr(self, name) for name in _COUNTERS}
        return counters | {"histogram": self.histogram.copy()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a saved state; its histogram may be that of another bound."""
        for name in _COUNTERS:
            setattr(self, name, int(state[name]))
        counts = np.asarray(state["histogram"])
        self.histogram[:] = 0
        self.histogram[: counts.size] = counts[: self.histogram.size]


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
    the update before its own has half of its gradients, and is advanced through at most `bound`
    open updates. The first `synchronous_steps` use final parameters. No update stays open after a
    phase.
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
        waiting = self._in_pace()
        if self._tasks is None:
            # So an update has one gradient of each shard, and workers that meet after equally many
            # steps hold no place that another one waits for.
            waiting.sort(key=self._steps.__getitem__)
        for worker in waiting:
            batch = (self._again[0] if self._again else self._next) // self.workers
            if not (self._has_tasks and self._may_begin(batch)):
                return
            self._speculate(batch, actions)
            self._parked.remove(worker)
            task = self._take()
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
