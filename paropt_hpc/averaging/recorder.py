"""The times of an `Averager`'s latest calls on this rank; it sends nothing."""

import sys
from collections import deque
from time import perf_counter
from typing import Any

from paropt_hpc.comm import Communicator

MAX_STEPS = 512
MIN_STEPS = 10  # a report looks back so far, even past the previous one
_FIRST_SAMPLES = 16
_SAMPLE_PERIOD = 101  # a prime, since some methods repeat after a few steps
_modules = sys.modules


class Recorder:
    """Reads the clock twice per call. The counters of the traffic take longer, and are sampled.

    Attributes
    ----------
    steps : deque of (float, float)
        The seconds before a call, and in it.
    samples : deque of (int, float, int)
        The number of a call, the seconds in which it did not wait for data, and its bytes.
    entered, left : float
        When the latest call began and ended. `left` is 0 if the next call is not to be recorded.
    calls, reported : int
        The number of the latest call, and that at the latest report.
    trace : LoopTrace or None
    """

    def __init__(self, comm: Communicator) -> None:
        self.steps: deque[tuple[float, float]] = deque(maxlen=MAX_STEPS)
        self.samples: deque[tuple[int, float, int]] = deque(maxlen=2 * _FIRST_SAMPLES)
        self.entered = self.left = 0.0
        self.calls = self.reported = self._next_sample = 0
        self.trace: Any = None
        self._comm = comm
        self._is_observed = False
        self._range: Any = None

    def __reduce__(self) -> tuple[Any, ...]:
        """Leave the times out of a pickle."""
        return Recorder, (self._comm,)

    def restart(self, calls: int) -> None:
        """Forget all, and skip the next call, which allocates and connects."""
        self.steps.clear()
        self.samples.clear()
        self.left = 0.0
        self.calls = self.reported = self._next_sample = calls

    def begin(self) -> None:
        """Note that the user's computation has ended."""
        profiler = _modules.get("torch.autograd.profiler")
        is_profiled = profiler is not None and getattr(profiler, "_is_profiler_enabled", False)
        if self.calls >= self._next_sample or is_profiled or self.trace is not None:
            self._observe(profiler if is_profiled else None)
        self.entered = perf_counter()

    def end(self, calls: int) -> None:
        """Note that a call has ended; it was a step if the count of `calls` has grown."""
        now = perf_counter()
        if self._is_observed:
            self._end_observation(now, calls > self.calls)
        if calls > self.calls:
            if self.left:
                self.steps.append((self.entered - self.left, now - self.entered))
            self.calls, self.left = calls, now
        elif self.left:  # neither computation nor a step: a report, for one
            self.left += now - self.entered

    def _counters(self) -> tuple[float, int]:
        """Return the seconds that this rank has waited for data, and the bytes that it has sent."""
        traffic = self._comm.traffic
        # The delay of an emulated link does not count as waiting, but no encoding counts there.
        return traffic.seconds if self._comm.network else traffic.waiting, traffic.bytes_sent

    def _observe(self, profiler: Any) -> None:
        if self._is_observed:  # JAX may run a callback inside the call that makes it
            return
        self._is_observed, self._before = True, self._counters()
        if self.trace is not None:
            self.trace.begin()
        if profiler is not None:
            self._range = profiler.record_function("paropt::Averager").__enter__()

    def _end_observation(self, now: float, is_step: bool) -> None:
        self._is_observed = False
        if self._range is not None:
            self._range = self._range.__exit__(None, None, None)
        if self.trace is not None:
            self.trace.end(self.left, self.entered, now, is_step=is_step)
        if is_step and self.left:
            (waited, sent), (waited_before, sent_before) = self._counters(), self._before
            busy = max(0.0, now - self.entered - (waited - waited_before))
            self.samples.append((self.calls + 1, busy, sent - sent_before))
            is_early = self.calls - self.reported < _FIRST_SAMPLES
            self._next_sample = self.calls + (1 if is_early else _SAMPLE_PERIOD)

    def count_new(self, warm_up: int) -> int:
        """Return how many steps a report covers: the new ones, if possible after the warm-up."""
        count = min(len(self.steps), max(MIN_STEPS, self.calls - self.reported))
        self.reported = self._next_sample = self.calls
        return min(count, self.calls - warm_up) if self.calls > warm_up else count
