"""Detects that averaged parameters have jumped, as they do when the ranks load other weights.

Four bits miss a jump by up to a third, and in such a loop the result replaces the model. So each
mean is compared with the one before, in `Groups` of a few sampled entries. All ranks have the same
mean, so they agree without a message. `paropt_hpc.kernels.reference.reload_detection` has that
comparison.

Deterministic gradients change smoothly and may agree on all ranks, so they look like parameters.
But if the result replaces the model, its rounding error is a part of the next exact mean. The slope
of a regression on that error is then near 1, and for gradients it is zero or slightly negative.
Second differences remove the drift, which is much larger than the error.

A group has *jumped* if it has changed by at least a tenth of its norm, and by four times as much as
in recent calls. The ranks then vote on whether the arrays are parameters, that is, whether their
inputs have been near the previous results, or now nearly agree. If so, they repeat the mean
uncompressed, and the next call initializes new reference vectors. That costs the bytes of 11
ordinary calls.

Deterministic gradients that nearly agree on all ranks pass this vote too. So the ranks first
average their samples of the last eight calls exactly. If the samples clearly show no inherited
error, the call keeps its result, and the next 64 calls do not look for jumps. A program that
averages first gradients and then parameters should therefore use an ``Averager`` for each. Before
call 6, or if noise hides the answer, the ranks repeat the mean.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.exchange.reducer import Entries, State
from paropt_hpc.exchange.transient_state import JUMPS
from paropt_hpc.kernels import device
from paropt_hpc.kernels.array_list import Vector
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.backend import implementation
from paropt_hpc.kernels.gpu import module as kernels
from paropt_hpc.kernels.reference.reload_detection import (
    EARLY_STEPS,
    GROUP,
    HAS_JUMPED,
    IS_FAR,
    KINDS,
    NEARNESS,
    PAUSE,
    STEPS,
    WEIGHT,
    Flags,
    Floats,
    Moves,
    Record,
    energies_of,
    record_length,
)

_ENTRIES_PER_GROUP = 512  # of an array, at least
_GROUPS = 128  # which the arrays share by their sizes; each has at least one
_MIN_ENTRIES = 17  # a shorter array is averaged exactly
_SCATTER = 2654435761  # a prime; an even stride could meet the same column of every row

MIN_STEPS = 5  # with fewer, the scatter of a short array is too uncertain

_SURELY_BELOW = 0.05  # the slope; a loop may also move only a tenth of the way to the result
_EACH_BELOW = 0.5  # that of a single array, which may have few groups
_MARGIN = 4.0  # standard errors
_EXPLAINED_BELOW = 0.25  # the energy that a slope of 1 leaves over, in a group that inherits


_REMEMBERED = 8  # steps before the last one
_ALIKE_BELOW = 0.1  # the variance of the sources among the ranks, over the energy of their mean
_SLOW_BELOW = 0.01  # the usual move of most groups; few stochastic gradients are so steady
_SWING_BELOW = 4.0  # the energy of a change, over that of the one before
_PAUSE = 64  # steps without a vote, after one has found that the arrays are no parameters


class Groups:
    """Samples these `arrays`, which take `sizes` entries of a vector of the module `xp`.

    Attributes
    ----------
    places : array
        In the vector, ascending.
    owners, kinds : ndarray
        For each group, the number of its array and the code of that array's dtype.
    source, mean, all_of_copy : ndarray
        For a GPU: room for two samples on the host, and the places of all entries of one.
    """

    def __init__(
        self, arrays: Sequence[Entries], sizes: Sequence[int], dtype: np.dtype[Any], xp: Any
    ) -> None:
        places, self.owners = _places_in([one.size for one in arrays], sizes)
        self.places = places
        codes = [KINDS.index(one.dtype) if one.dtype in KINDS else 0 for one in arrays]
        self.kinds = np.array(codes, np.uint8)[self.owners]
        self.dtype = dtype
        self.is_on_host = xp is np
        if not self.is_on_host:
            self.source, self.mean = np.zeros((2, places.size), dtype)
            self.all_of_copy = np.arange(places.size)

    def begin_copy(self, vector: Vector, sample: Array) -> None:
        """Enqueue the copy of a sample from a GPU. It is valid once the caller has waited."""
        kernels.take(vector, self.places, sample)


def _places_in(counts: Sequence[int], sizes: Sequence[int]) -> tuple[Array, Array]:
    """Return the places of a sample in the vector, and the number of each group's array.

    They divide an array evenly, so they also find a short layer in a flat one.
    """
    entries = np.array(counts, np.int64)
    groups = np.minimum(entries // _ENTRIES_PER_GROUP, _GROUPS * entries // max(1, sum(counts)))
    samples = GROUP * np.maximum(groups, 1) * (entries >= _MIN_ENTRIES)
    owners = np.arange(len(entries)).repeat(samples)
    numbers = np.arange(len(owners)) - (np.cumsum(samples) - samples)[owners]
    first, end = ((numbers + ahead) * entries[owners] // samples[owners] for ahead in (0, 1))
    places = (np.cumsum(sizes) - sizes)[owners] + first + numbers * _SCATTER % (end - first)
    return places, owners[::GROUP]


@np.errstate(all="ignore")
def forgets_errors(exact: Floats, results: Floats, jumped: Flags, owners: Array) -> bool:
    """Return whether each array that has jumped clearly does not inherit errors.

    Noise hides the answer, which then is no. `exact` and `results` are samples of the exact and the
    delivered means before the jump, by step, group and entry. `jumped` and `owners` tell for each
    group whether it has jumped, and the number of its array.
    """
    errors = np.where(exact != 0, results - exact, 0)
    causes = np.diff(errors[:-1], axis=0)
    effects = np.diff(exact, 2, axis=0)
    # A frozen layer may share its array with others.
    left_over, whole = (energies_of(one).sum(axis=0) for one in (effects - causes, effects))
    if (jumped & ~(left_over > _EXPLAINED_BELOW * whole)).any():
        return False
    # Each group and step counts alike, whatever its scale, and also if it had a spike.
    scales = np.sqrt(energies_of(causes) + energies_of(effects))[..., None]
    causes, effects = (np.nan_to_num(one / scales) for one in (causes, effects))
    arrays = np.unique(owners[jumped])
    parts = [(np.isin(owners, arrays), _SURELY_BELOW)]
    parts += [(owners == array, _EACH_BELOW) for array in arrays]
    return all(_largest_slope(causes[:, at], effects[:, at]) < limit for at, limit in parts)


def _largest_slope(causes: Floats, effects: Floats) -> float:
    """Return the upper end of the slope's confidence interval, or NaN if there were no errors."""
    energy = np.square(causes).sum()
    slope = (causes * effects).sum() / energy
    # Successive differences share their terms, so the steps of an entry are summed first.
    scores = (causes * (effects - slope * causes)).sum(axis=0)
    error = np.sqrt(np.square(scores).sum()) / energy
    return float(slope + _MARGIN * error)


class ReloadDetector:
    """Compares the samples of successive steps.

    A step calls `read_source` and `read_mean`, and then `judge` if that `is_due`. On a GPU the
    first two only enqueue copies, so the third must wait until it has ended the step.

    Attributes
    ----------
    is_due : bool
        Whether the mean has jumped, or on a GPU whether it has been read, but not judged.
    suspects_source : bool
        Whether this rank's source may have jumped. On a GPU, only `judge` rules that out.
    has_jumped : bool
        Whether the last step was a jump of parameters.
    is_open : bool
        Whether that step can be forgotten. The caller clears it to let the step count.
    """

    def __init__(self, groups: Groups, *, is_alone: bool) -> None:
        self._groups = groups
        self._is_alone = is_alone  # in its node
        self._records = np.zeros((_REMEMBERED + 1, record_length(groups.owners.size)))
        self._weight = 1.0
        self.suspects_source = False
        self.load_state_dict({})

    @property
    def may_be_parameters(self) -> bool:
        """Whether the means move slowly, and this rank's sources have not been far from them."""
        if self._records[self._number % len(self._records), NEARNESS] < 0:
            return False
        last = Record(self._records, self._number)
        known = np.count_nonzero(last.mean[:, 0])
        return bool(2 * np.count_nonzero(last.usual < _SLOW_BELOW) > known > 0)

    def read_source(self, source: Vector, weight: float) -> None:
        """Sample a source, which has been multiplied by this weight."""
        groups = self._groups
        if groups.is_on_host:
            self.suspects_source = implementation().check_source_for_reload(
                source, groups.places, self._records, self._number, weight, self._is_alone
            )
            return
        self._weight = weight
        may_jump = Record(self._records, self._number).may_jump
        self.suspects_source = may_jump and (weight != 0 or not self._is_alone)
        if weight:
            groups.begin_copy(source, groups.source)

    def read_mean(self, target: Vector) -> None:
        """Sample the result of the step."""
        groups = self._groups
        if groups.is_on_host:
            self.is_due = implementation().check_mean_for_reload(
                target, groups.places, self._records, self._number, groups.kinds
            )
        else:
            groups.begin_copy(target, groups.mean)
            self.is_due = True
        self._number += 1
        self.is_open = True
        self.has_jumped = False

    def judge(self, comm: Communicator) -> bool:
        """Return whether the arrays are parameters, and their mean has jumped; collective.

        Only a mean that has jumped costs messages, by which the ranks answer the first question.
        """
        self.is_due = False
        if not (self._groups.is_on_host or self._compare_references()):
            return False
        old, new = (Record(self._records, self._number - back) for back in (1, 0))
        moves = Moves(old, new.mean)
        if not moves.were_steady and self._swings_back(moves):
            return False
        if not self._seem_parameters(comm, new, moves):
            new.counters[PAUSE] = 0 if old.counters[STEPS] < EARLY_STEPS else _PAUSE
        elif self._forget_errors(comm, moves.jumped):
            new.counters[PAUSE] = _PAUSE
        else:
            self._note_jump()
        return self.has_jumped

    def _compare_references(self) -> bool:
        """Record the samples that a GPU has delivered, and return whether the mean has jumped."""
        groups = self._groups
        step = groups.all_of_copy, self._records, self._number - 1
        host = implementation()
        self.suspects_source = host.check_source_for_reload(
            groups.source, *step, self._weight, self._is_alone
        )
        return bool(host.check_mean_for_reload(groups.mean, *step, groups.kinds))

    @np.errstate(all="ignore")
    def _swings_back(self, moves: Moves) -> bool:
        """Return whether the move is large only because the mean has just passed near zero."""
        means = [Record(self._records, self._number - back).mean for back in (2, 1, 0)]
        before, now = energies_of(np.diff(means, axis=0))
        return moves.holds_for_most(now < _SWING_BELOW * before)

    def _seem_parameters(self, comm: Communicator, new: Record, moves: Moves) -> bool:
        """Return whether the rounds began with the last mean, or all ranks have loaded the same."""
        own = np.sign(new.counters[[NEARNESS, IS_FAR, WEIGHT]])
        votes, far, ranks = comm.allreduce(own).tolist()
        if votes > 0 and moves.were_steady:
            return True
        if 2 * far <= ranks or not moves.holds_for_most(moves.jumped):
            return False
        return moves.holds_for_most(moves.jumped & _agreeing_groups(comm, new, ranks))

    @np.errstate(all="ignore")
    def _forget_errors(self, comm: Communicator, jumped: Flags) -> bool:
        """Return whether the steps before this one prove that the arrays are no parameters."""
        numbers = range(max(1, self._number - _REMEMBERED), self._number)
        if len(numbers) < MIN_STEPS:
            return False
        records = [Record(self._records, number) for number in numbers]
        sources = np.array([one.source for one in records], self._groups.dtype)
        exact = comm.allreduce(sources, "mean").astype(np.float64)
        results = np.array([one.mean for one in records])
        return forgets_errors(exact, results, jumped, self._groups.owners)

    def _note_jump(self) -> None:
        """Keep the move of this step out of the usual ones."""
        old, new = (Record(self._records, self._number - back) for back in (1, 0))
        new.usual[:] = old.usual
        new.counters[[STEPS, PAUSE, HAS_JUMPED]] = old.counters[STEPS], 0, 1
        self.has_jumped = True

    def note_exact_mean(self, target: Vector) -> None:
        """Sample the corrected result of a jump. This waits for a GPU."""
        groups = self._groups
        vector, places = target, groups.places
        if not groups.is_on_host:
            groups.begin_copy(target, groups.mean)
            device.synchronize(target)
            vector, places = groups.mean, groups.all_of_copy
        implementation().check_mean_for_reload(
            vector, places, self._records, self._number - 1, groups.kinds
        )
        self._note_jump()

    def forget_last_step(self) -> None:
        """Drop a step that is open."""
        self._settle(self._number - self.is_open, is_open=False)

    def _settle(self, number: int, *, is_open: bool) -> None:
        self._number = number  # of the last record
        self.is_open = is_open
        self.is_due = False
        self.has_jumped = bool(Record(self._records, number).counters[HAS_JUMPED])

    def _rows_in_use(self) -> list[int]:
        first = max(1, self._number - self.is_open - _REMEMBERED + 1)
        return [number % len(self._records) for number in range(first, self._number + 1)]

    def state_dict(self) -> State:
        """Return the records, also that of a step which is open."""
        if not self._number:
            return {}
        records = self._records[self._rows_in_use()].ravel()
        return {JUMPS: {"number": self._number, "is_open": self.is_open, "records": records}}

    def load_state_dict(self, state: State) -> None:
        """Restore a state; without one, the detector begins anew."""
        saved = state.get(JUMPS, {})
        self._number = saved.get("number", 0)
        self.is_open = saved.get("is_open", False)
        self._records[0] = 0
        if rows := self._rows_in_use():
            self._records[rows] = np.reshape(saved["records"], (len(rows), -1))
        self._settle(self._number, is_open=self.is_open)


@np.errstate(all="ignore")
def _agreeing_groups(comm: Communicator, new: Record, ranks: float) -> Flags:
    """Return those in which the sources of so many ranks with samples nearly agree."""
    sums = np.zeros((len(new.source), GROUP + 1))
    if weight := new.counters[WEIGHT]:
        sums[:, 1:] = new.source / weight
        sums[:, 0] = energies_of(sums[:, 1:])
    sums = comm.allreduce(sums)
    common = energies_of(sums[:, 1:]) / ranks
    flags: Flags = sums[:, 0] - common < _ALIKE_BELOW * common
    return flags
