"""``method="topk"``: Top-k while it pays, and otherwise the quantized method.

Top-k needs noise, which hides the delay of an entry. So a run begins with `DeltaReducer`,
and begins a *trial* of Top-k once its arrays have proved to be noise. The trial ends if the noise
does, or if Top-k saves too few of quantization's bytes to pay for its delay. Its last step sends
all entries in 8 bits, which delivers the residual. Each further trial waits twice as long.

The ranks add their bytes in the all-reduce of the `CorrelationMonitor`, so they all decide alike.

The level does not rise further once it sends more than quantization. If the lag is still too high
at that level, the bytes of its steps count twice toward the limit, because the next level would
need about twice as many.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from paropt_hpc._util.pickle_hooks import added_attributes, renamed_attributes
from paropt_hpc.exchange import reducer
from paropt_hpc.exchange.delta import correlation
from paropt_hpc.exchange.delta.exact_arrays import ExactArrays, ExactArraysStep, exact_part
from paropt_hpc.exchange.delta.reducer import DeltaReducer
from paropt_hpc.exchange.delta.thresholds import Thresholds
from paropt_hpc.exchange.hierarchical.layout import leaders_of
from paropt_hpc.exchange.padding import DevicePadding, Padding
from paropt_hpc.exchange.reducer import ReducerWrapper, Sending, Shapes, State, aligned
from paropt_hpc.exchange.topk.reducer import TopKReducer
from paropt_hpc.exchange.topk.send_log import Sent
from paropt_hpc.exchange.topk.sender import Sender
from paropt_hpc.exchange.transient_state import NOISE, PHASES, QUANTIZED
from paropt_hpc.kernels.array_list import Vector
from paropt_hpc.kernels.arrays import namespace
from paropt_hpc.kernels.few_bits import nbytes

# The quantized mean bounds only the first entry of each block. That tells of a NaN, but another
# entry may still overflow float16.
_UNSEEN = 2.0**100

_IS_NOISE = Sending(
    "topk", "successive arrays are uncorrelated, and Top-k sends less than quantization"
)
_SAVED_TOO_LITTLE = Sending("quantized", "Top-k has saved too little; it will be tried again")
_JUST_ENDED = Sending("topk", "its try has only just ended")
_WAITS = Sending(
    "quantized", "successive arrays are uncorrelated, but not clearly or long enough to try Top-k"
)


class TrialPhases(NamedTuple):
    """The constants of the trials."""

    first_steps: int = 32  # before the first one
    first_level: float = 3.0  # of the closed loop, while up to four nodes gather their messages
    first_owners_level: float = 0.0
    max_excess: float = 2.0  # what a trial may send beyond `max_share`, in steps of quantization
    first_pause: int = 64  # steps
    # Pauses, after which a trial counts as a success, and the next pause is short.
    lasting: int = 16
    # A loop that has long been steady is often just noisy enough to pass, and Top-k then costs many
    # steps. So its noise must last for this share of its steady steps, within limits.
    wait_share: float = 0.5
    min_wait: int = 16  # steps
    max_wait: int = 256
    # Of the bytes of quantization. With Adam, Top-k may cost 5 % more steps, so it must save more.
    max_share: float = 0.75


@dataclass
class PhaseState:
    """Where a run is. Only `unreported` differs between the ranks."""

    is_top_k: bool = False
    next_try: int = 0  # the earliest step for it; in a trial, its first step
    pause: int = 0  # the steps that followed the last trial
    steady: int = 0  # the steps so far that had little noise
    has_sent_more: bool = False  # whether the last trial ended for that reason
    excess: float = 0.0  # of Top-k's recent bytes over its limit, in steps of quantization
    unreported: float = 0.0  # this rank's part of it since the last all-reduce


@renamed_attributes(_tries="_trials", _watch="_monitor", _course="_phase", _sparing="_exact_step")
@added_attributes(inner=lambda old: old._quantized or old.top_k)
class AdaptiveTopK(ReducerWrapper):
    """Takes each step by `top_k`, or by a quantized mean with this `rule`.

    That mean exists only between the trials, and Top-k's residual is zero there. `inner` is the
    one that takes the present steps.
    """

    has_residual = suits_deterministic_loops = True
    _has_just_ended = False  # whether the last step has ended a trial

    def __init__(self, top_k: TopKReducer, rule: Thresholds, trials: TrialPhases) -> None:
        self.comm = top_k.comm
        self.top_k = top_k
        self.density = top_k.density
        self.warm_up = trials.first_steps
        self._rule = rule
        self._trials = trials
        self._phase = PhaseState()
        self._quantized: DeltaReducer | None = self._new_quantized()
        self.inner = self._quantized
        self.is_one_node = self._quantized.is_one_node
        self._block = self._quantized.block
        self._counts = True  # False in a step that is rolled back

    def _new_quantized(self) -> DeltaReducer:
        return DeltaReducer(self.comm, self.top_k.hierarchical, self._rule)

    def start(self, shapes: Shapes, dtype: np.dtype[Any], xp: Any) -> None:
        """See `Reducer`."""
        self._shapes = shapes
        self._empty = xp.empty(0, dtype)  # unlike the module, it can be copied
        self._phase = PhaseState()
        self._has_just_ended = False
        self.top_k.start(shapes, dtype, xp)
        self.why_exact = self.top_k.why_exact
        self._monitor = correlation.CorrelationMonitor(self.comm, self._rule, shapes)
        self._exact_step = ExactArraysStep(self.comm, shapes, self.arrays, self._empty)
        nodes = len(set(leaders_of(self.comm)))
        message = nbytes(reducer.entries_in(aligned(shapes, self._block)), 4)
        self._quantized_bytes = 2 * (nodes - 1) * message  # of all ranks, in a step
        self._start_quantized()

    def _start_quantized(self) -> DeltaReducer:
        dtype = self._empty.dtype
        xp = namespace(self._empty)
        padded = aligned(self._shapes, self._block)
        sizes = [list(map(math.prod, one.values())) for one in (self._shapes, padded)]
        self._gaps: Padding | None = None
        self.spread = None
        if sizes[0] != sizes[1] and xp is np:
            self._gaps = Padding(sizes[0], sizes[1], dtype)
        elif sizes[0] != sizes[1]:
            self._gaps = DevicePadding(sizes[0], sizes[1], self._empty)
            self.spread = self._gaps.spread
        self._quantized = self._new_quantized()
        self._quantized.on_new_form = self.on_new_form
        self._quantized.arrays = self.arrays
        self._quantized.start(padded, dtype, xp)
        self.inner = self._quantized
        return self._quantized

    def _drop_quantized(self) -> None:
        self.inner = self.top_k
        self._quantized = None
        self._gaps = None

    @property
    def wants_padding(self) -> bool:
        """See `Reducer`."""
        return self._quantized is not None

    def _has_padding(self, vector: Vector) -> bool:
        return self.spread is not None and vector.size == self.spread.size

    def average_into(self, source: Vector, target: Vector) -> None:
        """See `Reducer`."""
        gaps = self._gaps
        if self._quantized is not None and self._quantized.monitor.steps % self._rule.period == 0:
            self._consider_trial(self._quantized)
        if self._quantized is not None:
            self._quantize(self._quantized, source, target)
        elif self._has_padding(target):  # the trial has begun only now
            assert isinstance(gaps, DevicePadding)
            with gaps.closed(target) as vector:
                self._select(vector, vector)
        else:
            self._select(source, target)

    def _select(self, source: Vector, target: Vector) -> None:
        ends = self._counts and not self.why_exact and self._must_end(source)
        if ends:
            self.top_k.send_all_next()
        if (exact := self._beside_top_k).arrays:
            self._exact_step.average_into(exact, self.top_k.average_into, source, target)
        else:
            self.top_k.average_into(source, target)
        if ends:
            self._end_trial()
        elif self._counts and not self.why_exact:
            self._phase.unreported += self._excess_of(self.top_k.sender)

    @property
    def _beside_top_k(self) -> ExactArrays:
        return exact_part(self._monitor, has_references=False)

    def _excess_of(self, sender: Sender) -> float:
        """Return this rank's part of what the last step has sent beyond its limit."""
        # One that lags although it sends more than quantization would need about twice as much.
        sent = sender.last_bytes * (2 if sender.is_held else 1)
        return sent / self._quantized_bytes - self._trials.max_share / self.comm.size

    def _quantize(self, quantized: DeltaReducer, source: Vector, target: Vector) -> None:
        self._has_just_ended = False
        quantized.weight = self.weight
        if self._gaps is None or self._has_padding(target):
            quantized.average_into(source, target)
        else:
            self._gaps.run(quantized.average_into, source, target)

    @property
    def awaits_gpu(self) -> bool:
        """See `Reducer`."""
        return self.inner.awaits_gpu

    def correct_last_step(self, target: Vector) -> bool:
        """See `Reducer`."""
        if not isinstance(self._gaps, DevicePadding) or self._has_padding(target):
            return self.inner.correct_last_step(target)
        if has_amended := self.inner.correct_last_step(self._gaps.vector):
            self._gaps.write(self._gaps.vector, target)
        return has_amended

    def _consider_trial(self, quantized: DeltaReducer) -> None:
        """Follow the monitor's latest verdict."""
        monitor = quantized.monitor
        phase = self._phase
        trials = self._trials
        if self.why_exact or not self._counts or math.isnan(monitor.ratio):
            return
        if monitor.ratio <= self._rule.noise_above:
            phase.steady += self._rule.period
            wait = min(max(int(trials.wait_share * phase.steady), trials.min_wait), trials.max_wait)
            phase.next_try = max(phase.next_try, monitor.steps + wait)
        elif monitor.steps >= max(phase.next_try, trials.first_steps) and not (
            quantized.has_residual_to_deliver or quantized.exact_part(has_references=False).is_whole
        ):
            _copy_counters(monitor, self._monitor)
            self._monitor.is_noise = True  # the quantized method would wait longer
            self._drop_quantized()
            self._phase = PhaseState(True, monitor.steps, phase.pause, phase.steady)
            if self.on_new_form is not None:
                self.on_new_form()

    def _must_end(self, source: Vector) -> bool:
        """Show the next step to the monitor, and return whether it is the last of Top-k."""
        phase = self._phase
        weight = 1.0 if self.weight is None else self.weight
        excess = self._monitor.observe(source, phase.unreported, weight)
        if excess is None:
            return False
        phase.unreported = 0.0
        phase.excess = max(0.0, phase.excess + excess)
        suits = self._monitor.is_noise and not self._beside_top_k.is_whole
        return not suits or phase.excess > self._trials.max_excess

    def _end_trial(self) -> None:
        phase = self._phase
        trials = self._trials
        monitor = self._monitor
        has_lasted = monitor.steps - phase.next_try > trials.lasting * phase.pause
        pause = trials.first_pause if has_lasted else 2 * phase.pause
        self._phase = PhaseState(
            False, monitor.steps + pause, pause, phase.steady, monitor.is_noise
        )
        self.top_k.start(self._shapes, self._empty.dtype, namespace(self._empty))
        _copy_counters(monitor, self._start_quantized().monitor)
        self._has_just_ended = True

    @property
    def sending(self) -> Sending:
        """See `Reducer`; after `start`."""
        if self._quantized is None:
            return self._beside_top_k._replace(is_whole=False).described(_IS_NOISE)
        if not self._quantized.monitor.is_noise:
            return self._quantized.sending
        exact = self._quantized.exact_part(has_references=False)
        return exact.described(_SAVED_TOO_LITTLE if self._phase.has_sent_more else _WAITS)

    @property
    def ended_encoding(self) -> Sending | None:
        """See `Reducer`."""
        return _JUST_ENDED if self._has_just_ended else self.inner.ended_encoding

    def max_bytes(self, shapes: Shapes) -> int:
        """See `Reducer`."""
        return self.top_k.max_bytes(shapes)

    def peak_finder(self) -> Callable[[], float]:
        """See `Reducer`."""
        return partial(self._peak, self.top_k.peak_finder())

    def _peak(self, of_top_k: Callable[[], float] | None) -> float:
        if self._quantized is not None:
            return max(self._quantized.peak_finder()(), _UNSEEN)
        return of_top_k() if of_top_k and not self._monitor.has_delicate else math.inf

    def note_clipping(self, factor: float) -> None:
        """See `Reducer`."""
        self.inner.note_clipping(factor)

    def sent_in(self, steps: int) -> Sent:
        """See `TopKReducer`; it covers the present trial."""
        return self.top_k.sent_in(steps)

    @contextmanager
    def rolled_back(self) -> Iterator[None]:
        """See `Reducer`; such a step changes no phase."""
        self._counts = False
        with self.inner.rolled_back():
            yield
        self._counts = True

    def state_dict(self) -> State:
        """See `Reducer`. It has the arrays of Top-k in either phase, so their shapes stay."""
        state = self.top_k.state_dict() | {PHASES: asdict(self._phase)}
        if self._quantized is None:
            return state | self._monitor.state_dict()
        if self.why_exact and not self.has_residual_to_deliver:
            return state
        return state | {QUANTIZED: self._quantized.state_dict()}

    def load_state_dict(self, state: State) -> None:
        """See `Reducer`."""
        self._phase = PhaseState(**_phase_in(state))
        if not self._phase.is_top_k:
            (self._quantized or self._start_quantized()).load_state_dict(state.get(QUANTIZED, {}))
            return
        self._drop_quantized()
        self._monitor.load_state_dict(state)
        self._monitor.is_noise = True
        self.top_k.load_state_dict(state)

    def widened(self, state: State, old: Shapes, new: Shapes) -> State:
        """See `Reducer`."""
        phase = {PHASES: _phase_in(state)}
        if _is_top_k(state):
            monitor = correlation.widened_counters(state, old, new)
            return phase | monitor | self.top_k.widened(state, old, new)
        assert self._quantized is not None  # as after every `start`
        shapes = (aligned(one, self._block) for one in (old, new))
        return phase | {QUANTIZED: self._quantized.widened(state.get(QUANTIZED, {}), *shapes)}

    def counters(self, state: State) -> State:
        """See `Reducer`."""
        phase = {PHASES: _phase_in(state) | {"unreported": 0.0}}
        if _is_top_k(state):
            monitor = {NOISE: state.get(NOISE, {})}
        else:
            monitor = self._new_quantized().counters(state.get(QUANTIZED, {}))
        return self.top_k.counters(state) | phase | monitor

    def resharded(self, counters: State, shapes: Shapes, job: reducer.SavedJob) -> State:
        """See `Reducer`."""
        if _is_top_k(counters):
            return self.top_k.resharded({"compressor": counters["compressor"]}, shapes, job)

        def read(number: int) -> tuple[int, State]:
            rank, state = job.read(number)
            return rank, state.get(QUANTIZED, {})

        quantized = self._new_quantized()
        padded = aligned(shapes, self._block)
        own = quantized.resharded(quantized.counters(counters), padded, job._replace(read=read))
        return {"compressor": counters["compressor"], QUANTIZED: own}


def _copy_counters(
    old: correlation.CorrelationMonitor, new: correlation.CorrelationMonitor
) -> None:
    """Continue with the verdicts. The samples cannot follow, since only one vector has gaps."""
    new.load_state_dict({NOISE: old.state_dict()[NOISE]})


def _phase_in(state: State) -> State:
    """Return the fields of a `PhaseState`. The state of a fixed density continues as a trial."""
    return state.get(PHASES) or {"is_top_k": "compressor" in state}


def _is_top_k(state: State) -> bool:
    return bool(_phase_in(state)["is_top_k"])
