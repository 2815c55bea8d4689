"""Whether averaged parameters have jumped, as they do when the ranks load other weights.

Four bits miss a jump by up to a third, and in such a loop the result replaces the model. So each
mean is compared with the one before, in `groups` of a few sampled entries. All ranks have the same
mean, so they agree without a message. The *move* of a group is the energy of its change over that
of its old values.
"""

from typing import NamedTuple

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.exchange._mean import State
from paropt_hpc.exchange.quantized.changes.groups import GROUP, Floats, Groups
from paropt_hpc.kernels import device
from paropt_hpc.kernels._array_list import Vector
from paropt_hpc.kernels.arrays import Array

KEY = "jumps"  # in a state

_JUMP_ABOVE = 16.0  # times the usual move of the group
# A unit of a network may wake up, so a small jump must also stand out among all groups.
_SMALL_JUMP_ABOVE = 32.0  # times the largest usual move
_MAX_SMALL_JUMP = 0.15
_MIN_JUMP = 0.01  # the error of a smaller move arrives in the next step
_STEADY_BELOW = 0.1  # the usual move of most groups
_MIN_OWN_JUMP = 0.05  # one rank's update is noisier than the mean
_NEAR_BELOW = 0.25  # the move from the last mean to a source, in most groups
_NEAR_STEPS = 3  # for which such a source counts
_ALIKE_BELOW = 0.1  # the variance of the sources among the ranks, over the energy of their mean
# Weights that begin near zero are not steady at first. Then most groups must jump instead.
_EARLY_STEPS = 8
_GROWN = 4.0  # the energy of a source, over that of the one before
_PAUSE = 64  # steps without a vote, after one has found that the arrays are no parameters


class _History(NamedTuple):
    """What the watch knows after a step. Ranks differ only in `nearness` and `own_energies`."""

    last: Floats | None = None  # the sample of the mean; a zero or a NaN leaves the older value
    usual: Floats | None = None  # the largest recent move of each group, up to 1
    nearness: int = 0  # positive if a recent source was near the mean before it; 0 if unknown
    steps: int = 0
    pause: int = 0
    own_energies: Floats | None = None  # of this rank's source, in an early step
    has_jumped: bool = False


class JumpWatch:
    """Compares the samples of successive steps.

    A step calls `read_source` and `read_mean`, and then `judge`. On a GPU the first two only
    enqueue copies, so the third must wait until it has ended the step. A step counts after
    `commit`.

    Attributes
    ----------
    is_due : bool
        Whether a mean has been read, but not judged.
    suspects_source : bool
        Whether this rank's source may have jumped. On a GPU, only `judge` rules that out.
    """

    _next: _History | None  # after a step that has not been committed

    def __init__(self, groups: Groups) -> None:
        self._groups = groups
        self._weight = 1.0
        self._nearness = 0
        self._own_energies: Floats | None = None
        self._source_is_far = False  # from the last mean, in most groups
        self.suspects_source = False
        self.load_state_dict({})

    @property
    def has_jumped(self) -> bool:
        """Whether the last committed step was a jump."""
        return self._history.has_jumped

    def read_source(self, source: Vector, weight: float, *, is_alone: bool) -> None:
        """Sample a source, which has been multiplied by this weight.

        A rank without samples sees nothing. Unless it `is_alone` in its node, it still encodes a
        share of other ranks, which may have jumped.
        """
        history = self._history
        self._weight = weight
        self._nearness = history.nearness
        self._own_energies = None
        self._source_is_far = False
        may_jump = history.last is not None and (self._may_be_near or self._is_early)
        self.suspects_source = may_jump and (weight != 0 or not is_alone)
        if weight:
            self._groups.read_source(source)
            if self._groups.is_on_host:
                self._judge_source()

    def read_mean(self, target: Vector) -> None:
        """Sample the result of the step."""
        self._groups.read_mean(target)
        self.is_due = True

    @np.errstate(all="ignore")
    def _judge_source(self) -> None:
        history = self._history
        source = self._groups.source(self._weight)
        if self._is_early:
            self._own_energies = np.add.reduce(np.square(source, dtype=np.float64))
        if history.last is None:
            return
        moves = self._moves_to(source)
        self._source_is_far = self._holds_for_most(moves > self._limits)
        has_jumped = self._may_be_near and bool((moves > self._own_limits).any())
        self.suspects_source = has_jumped or self._source_has_grown()
        if self._holds_for_most(moves < _NEAR_BELOW):
            self._nearness = _NEAR_STEPS
        else:
            self._nearness = self._nearness - 1 if self._nearness > 1 else -1

    @property
    def _may_be_near(self) -> bool:
        return self._history.usual is not None and self._history.nearness >= 0

    def _source_has_grown(self) -> bool:
        before, now = self._history.own_energies, self._own_energies
        return not (before is None or now is None) and self._holds_for_most(now > _GROWN * before)

    @np.errstate(all="ignore")
    def judge(self, comm: Communicator) -> bool:
        """Return whether the arrays are parameters, and their mean has jumped; collective.

        Only a mean that has jumped costs messages, by which the ranks answer the first question.
        """
        self.is_due = False
        old = self._history
        if self._weight and not self._groups.is_on_host:
            self._judge_source()
        if old.last is None:
            self._next = _History(self._groups.mean(0.0), steps=1, own_energies=self._own_energies)
            return False
        sample = self._groups.mean(old.last)
        moves = self._moves_to(sample)
        pause = max(0, old.pause - 1)
        # The step after a jump has new copies, and is accurate in any case.
        if not (pause or old.has_jumped) and self._is_jump(moves):
            if self._are_parameters(comm, moves):
                self._next = old._replace(nearness=self._nearness, pause=0, has_jumped=True)
                return True
            pause = 0 if self._is_early else _PAUSE
        usual = np.fmin(moves, 1)
        if old.usual is not None:
            np.maximum(usual, old.usual / 2, out=usual)
        self._next = _History(
            sample, usual, self._nearness, old.steps + 1, pause, self._own_energies
        )
        return False

    def _is_jump(self, moves: Floats) -> bool:
        return bool((moves > self._limits).any()) and (
            self._is_steady() or self._is_early_jump(moves)
        )

    def _are_parameters(self, comm: Communicator, moves: Floats) -> bool:
        """Return whether the rounds began with the last mean, or all ranks have loaded the same."""
        own = np.array([np.sign(self._nearness), self._source_is_far, self._weight != 0], float)
        votes, far, ranks = comm.allreduce(own).tolist()
        if votes > 0 and self._is_steady():
            return True
        has_jumped = moves > self._limits
        if 2 * far <= ranks or not self._holds_for_most(has_jumped):
            return False
        return self._holds_for_most(has_jumped & self._alike_groups(comm, ranks))

    def _alike_groups(self, comm: Communicator, ranks: float) -> Array:
        """Return those in which the sources of so many ranks with samples nearly agree."""
        sums = np.zeros((GROUP + 1, self._limits.size))
        if self._weight:
            sums[1:] = self._groups.source(self._weight)
            sums[0] = np.add.reduce(np.square(sums[1:]))
        sums = comm.allreduce(sums)
        common = np.add.reduce(np.square(sums[1:])) / ranks
        return sums[0] - common < _ALIKE_BELOW * common

    @property
    def _is_early(self) -> bool:
        return self._history.steps < _EARLY_STEPS

    def _is_early_jump(self, moves: Floats) -> bool:
        return self._is_early and self._holds_for_most(moves > self._limits)

    def _holds_for_most(self, flags: Array) -> bool:
        return bool(2 * np.count_nonzero(flags) > self._known_groups)

    @np.errstate(all="ignore")
    def note_exact_mean(self, target: Vector) -> None:
        """Sample the corrected result of a jump. This waits for a GPU."""
        assert self._next is not None
        assert self._next.last is not None
        self._groups.read_mean(target)
        if not self._groups.is_on_host:
            device.synchronize(device.view(target))
        self._next = self._next._replace(last=self._groups.mean(self._next.last))

    def _moves_to(self, sample: Array) -> Floats:
        """Return NaN for the groups that have always been zero."""
        changes = sample - self._history.last
        changes *= changes
        moves: Floats = np.add.reduce(changes) / self._energies  # in one order on any processor
        return moves

    def _is_steady(self) -> bool:
        usual = self._history.usual
        return usual is not None and self._holds_for_most(usual < _STEADY_BELOW)

    def commit(self) -> None:
        """Let the last step count."""
        if self._next is not None:
            self._settle(self._next)
        self.forget_last_step()

    def forget_last_step(self) -> None:
        """Drop a step that has not been committed."""
        self._next = None
        self.is_due = False

    @np.errstate(all="ignore")
    def _settle(self, history: _History) -> None:
        self._history = history
        if history.last is None:
            return
        energies = np.add.reduce(history.last * history.last)
        self._known_groups = np.count_nonzero(energies)
        self._energies = np.where(energies, energies, np.nan)
        usual = np.ones(energies.size) if history.usual is None else history.usual
        largest = np.maximum.reduce(usual, where=energies > 0, initial=0)
        least = min(max(_SMALL_JUMP_ABOVE * largest, _MIN_JUMP), _MAX_SMALL_JUMP)
        self._limits = np.maximum(_JUMP_ABOVE * usual, least)
        self._own_limits = np.maximum(self._limits, _MIN_OWN_JUMP)

    def state_dict(self) -> State:
        """Return the history, also that after a step which has not been committed."""
        histories = {"committed": self._history, "next": self._next}
        state = {name: _stored(one) for name, one in histories.items() if one is not None}
        return {KEY: state} if self._next or self._history.last is not None else {}

    def load_state_dict(self, state: State) -> None:
        """Restore a state; without one, the watch begins anew."""
        saved = state.get(KEY, {})
        self._settle(_restored(saved.get("committed", {})))
        self.forget_last_step()
        if "next" in saved:
            self._next = _restored(saved["next"])


def _stored(history: _History) -> State:
    fields = {name: one for name, one in history._asdict().items() if one is not None}
    return fields | ({} if history.last is None else {"last": history.last.ravel()})


def _restored(saved: State) -> _History:
    fields: State = {
        name: np.array(x) if isinstance(x, np.ndarray) else x for name, x in saved.items()
    }
    if "last" in fields:
        fields["last"] = fields["last"].reshape(GROUP, -1)
    return _History(**fields)
