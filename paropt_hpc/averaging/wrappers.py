"""What surrounds the step of a mean. Each class wraps a started `Reducer`, and is one itself.

`allreduce_step.AllreduceStep` stacks those that a run needs, in the order of this file.
"""

from collections.abc import Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any

import numpy as np

from paropt_hpc._util.pickle_hooks import renamed_attributes
from paropt_hpc.averaging.arrays.packing import Packing
from paropt_hpc.averaging.arrays.short_arrays import ShortArrays
from paropt_hpc.averaging.arrays.specs import ArraySpecs
from paropt_hpc.averaging.checks.compression import CompressionMonitor
from paropt_hpc.comm.gossip.step_counts import StepCounts
from paropt_hpc.exchange.delta.thresholds import LARGEST_ORDINARY
from paropt_hpc.exchange.nonfinite import NonfiniteSteps
from paropt_hpc.exchange.padding import PaddedLayout, Padding, places_in
from paropt_hpc.exchange.reducer import Reducer, ReducerWrapper, State, Step
from paropt_hpc.exchange.transient_state import BAD_STEPS
from paropt_hpc.kernels.array_list import Vector
from paropt_hpc.kernels.arrays import Array, like, to_host
from paropt_hpc.kernels.nonfinite import FINITE, NAN, ResultCheck, magnitudes, worst_entry

if TYPE_CHECKING:
    from paropt_hpc.exchange.short_mean import ShortMean

_SAMPLED = 512  # entries, by which the ranks judge the size of a gradient


class WithStepCount(ReducerWrapper):
    """Counts the steps, so that the ranks can find out if they have taken unequal numbers."""

    def __init__(self, inner: Reducer) -> None:
        super().__init__(inner)
        self._counts = self.comm.transport.cached(StepCounts)
        self._index = -1

    def restart(self, inner: Reducer) -> None:
        """Count the steps of another mean, from 0."""
        self.inner = inner
        self._index = self._counts.add(self.comm.transport)

    def average_into(self, source: Vector, target: Vector) -> None:
        """See `Reducer`."""
        self._counts.begun[self._index] += 1
        self.inner.average_into(source, target)

    def compare(self) -> None:
        """Raise unless all ranks have taken equally many steps; collective."""
        self._counts.compare(self._index)


class WithExactSteps(ReducerWrapper):
    """Takes `exact` steps instead, once the mean has delivered what a loaded state owes."""

    def __init__(self, inner: Reducer, exact: Step, *, delivers: bool) -> None:
        super().__init__(inner)
        self._delivers = delivers
        self._exact = exact
        self.take_steps_by(exact)

    def load_state_dict(self, state: State) -> None:
        """See `Reducer`."""
        self.inner.load_state_dict(state)
        self.take_steps_by(
            self._deliver if self._delivers and self.inner.has_residual_to_deliver else self._exact
        )

    def _deliver(self, source: Vector, target: Vector) -> None:
        self.inner.average_into(source, target)
        if not self.inner.has_residual_to_deliver:
            self.take_steps_by(self._exact)


@renamed_attributes(_watch="_monitor")
class WithChecks(ReducerWrapper):
    """Shows a few steps to a monitor, which warns of arrays that do not suit the compression."""

    def __init__(self, inner: Reducer, monitor: CompressionMonitor, packing: Packing) -> None:
        super().__init__(inner)
        self._monitor = monitor
        self._packing = packing

    def average_into(self, source: Vector, target: Vector) -> None:
        """See `Reducer`."""
        if self._monitor.is_due():
            self._monitor.look(self._packing.parts_of(source))
        self.inner.average_into(source, target)


class WithPadding(ReducerWrapper):
    """Shows a vector of the arrays `given` as one of the arrays `padded`, with zeros between."""

    def __init__(
        self, inner: Reducer, given: ArraySpecs, padded: ArraySpecs, dtype: np.dtype[Any]
    ) -> None:
        super().__init__(inner)
        sizes = [one.entries for one in given.values()]
        self._gaps = Padding(sizes, [one.entries for one in padded.values()], dtype)

    def average_into(self, source: Vector, target: Vector) -> None:
        """See `Reducer`."""
        self._gaps.run(self.inner.average_into, source, target)


class WithoutNonfinite(ReducerWrapper):
    """Keeps a step whose mean is not finite out of the later ones, by the rule of `NonfiniteSteps`.

    `beside` is a vector that each step averages in place. It counts as a part of the gradient.
    """

    _spread: PaddedLayout | None = None

    def __init__(self, inner: Reducer, check: ResultCheck, beside: Array = None) -> None:
        super().__init__(inner)
        self._check = check
        self._beside = beside
        self._rule = NonfiniteSteps()

    def allow_padding(self, spread: PaddedLayout, check: ResultCheck) -> None:
        """Accept vectors with these gaps too, and look at their results by this check."""
        self._spread = spread
        self._checks = {spread.entries: self._check, spread.size: check}

    def average_into(self, source: Vector, target: Vector) -> None:
        """See `Reducer`."""
        if self._check.found[0]:
            self._note_bad_mean()
        if self._spread is not None:
            self._check = self._checks[target.size]
        worst, peak = self._compare(source) if self._rule.alert else (FINITE, 0.0)
        if self._rule.alert and not self._admits(worst, peak):
            with self.inner.rolled_back():
                self.inner.average_into(source, target)
            return
        self.inner.average_into(source, target)
        if not worst:
            self._check.look(target)
            if self._beside is not None and worst_entry(self._beside):
                self._note_bad_mean()
        elif self._rule.has_admitted_bad:
            self.inner.note_bad_step(is_mask=worst == NAN)

    @property
    def was_bad(self) -> bool:
        """Whether the last mean was not finite."""
        return self._rule.was_bad or bool(self._check.found[0])

    @property
    def has_cleared(self) -> bool:
        """Whether the last step began by clearing the residual."""
        return self._rule.has_cleared

    def confirm(self) -> None:
        """Complete the check of a step on a GPU, after waiting for it."""
        self._check.confirm()

    def _note_bad_mean(self) -> None:
        self._check.found[0] = 0
        self._rule.note_bad_mean()
        self.inner.note_bad_step(is_mask=True)

    def _compare(self, source: Vector) -> tuple[int, float]:
        """Return how bad the worst gradient of any rank is, and a sample's peak; collective."""
        entries = self._spread.entries if self._spread else source.size
        places = np.arange(_SAMPLED) * 2654435761 % entries
        sample = magnitudes(source, places_in(source, places, self._spread))
        beside = FINITE if self._beside is None else worst_entry(self._beside)
        own = np.array([max(worst_entry(source), beside), sample.max()])
        worst, peak = self.comm.allreduce(own, "max").tolist()
        return self._rule.judge(worst, peak), peak

    def _admits(self, worst: int, peak: float) -> bool:
        follows_bad = self._rule.has_admitted_bad
        is_admitted = self._rule.admits(worst)
        # The mean itself may have overflowed. It must remember such steps to learn of that.
        is_extreme = worst == FINITE and peak > LARGEST_ORDINARY
        if follows_bad and is_admitted and not (self._rule.may_be_mask(worst) or is_extreme):
            self.inner.forget_last_step()
        if self._rule.has_cleared:
            self.inner.clear()
        return is_admitted

    def state_dict(self) -> State:
        """See `Reducer`."""
        if self._check.found[0]:
            self._note_bad_mean()
        return self.inner.state_dict() | self._rule.state_dict()

    def load_state_dict(self, state: State) -> None:
        """See `Reducer`."""
        self.inner.load_state_dict(without_counters(state))
        self._rule.load_state_dict(state)


class WithShortArrays(ReducerWrapper):
    """Averages the short arrays exactly, while the mean takes its step on the others.

    Top-k has a residual at their `places` in its vector only in a state from a release that has
    compressed them. The next step delivers that.
    """

    _places: Array = np.zeros(0, int)
    _owed: Array | None = None

    def __init__(self, inner: Reducer, short: ShortArrays, places: Sequence[int] = ()) -> None:
        super().__init__(inner)
        self._short = short
        self._places = np.array(places, int)

    def state_dict(self) -> State:
        """See `Reducer`."""
        state = self.inner.state_dict()
        return state if self._owed is None else self._exchanged(state, self._owed)[0]

    def load_state_dict(self, state: State) -> None:
        """See `Reducer`."""
        state, owed = self._exchanged(state, np.zeros(len(self._places)))
        self._owed = owed if owed.any() else None
        self.inner.load_state_dict(state)

    def _exchanged(self, state: State, new: Array) -> tuple[State, Array]:
        """Return a state with another residual of the short arrays, and the one that it had."""
        key, old = "share" if "share" in state else "compressor", np.zeros_like(new)
        if (residual := state.get(key, {}).get("residual")) is None:
            return state, old
        places = self._places - int(state[key].get("start", 0))
        held = (places >= 0) & (places < len(residual))
        old[held] = (values := to_host(residual))[places[held]]
        if np.array_equal(old, new):
            return state, old
        (values := values.copy())[places[held]] = new[held]
        return state | {key: state[key] | {"residual": like(values, residual)}}, old

    def average_into(self, source: Vector, target: Vector) -> None:
        """See `Reducer`."""
        if self._short.is_late:
            self.inner.average_into(source, target)
        self._short.await_values()
        if self._owed is not None:
            self._short.vector += self._owed
            self._owed = None
        wait = self._mean.begin(self._short.vector)
        if not self._short.is_late:
            self.inner.average_into(source, target)
        wait()
        self._short.write_results()

    @cached_property
    def _mean(self) -> "ShortMean":
        from paropt_hpc.exchange.short_mean import ShortMean  # an exact mean does not load it

        return ShortMean(self.comm, self._short.vector.size)


def counters_in(state: State) -> State:
    """Return the guards' part of a state, which holds for any arrays and ranks."""
    return {BAD_STEPS: state[BAD_STEPS]} if BAD_STEPS in state else {}


def without_counters(state: State) -> State:
    """Return the mean's own part of a state."""
    return {name: one for name, one in state.items() if name != BAD_STEPS}
