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
_PROFILER = "torch.autograd.profiler"
_modules = sys.modules


class _Inside:
    """The seconds in the calls of all Averagers on a communicator, once it has had several."""

    def __init__(self) -> None:
        self.seconds, self.averagers = 0.0, 0


class Recorder:
    """Reads the clock twice per call. The counters of the traffic take longer, and are sampled.

    Attributes
    ----------
    steps : deque of (float, float, float)
        The seconds before a call, in it, and the part of the former in other Averagers.
    samples : deque of (int, float, int)
        The number of a call, the seconds in which it did not wait for data, and its bytes.
    entered, left : float
        When the latest call began and ended. `left` is 0 if the next call is not to be recorded.
    calls, reported : int
        The number of the latest call, and that at the latest report.
    warm_up : int
        The first calls, which send more than later ones.
    trace : LoopTrace or None
    """

    def __init__(self, comm: Communicator) -> None:
        self.steps: deque[tuple[float, float, float]] = deque(maxlen=MAX_STEPS)
        self.samples: deque[tuple[int, float, int]] = deque(maxlen=2 * _FIRST_SAMPLES)
        self.entered = self.left = 0.0
        self.calls = self.reported = self.warm_up = self._next_sample = 0
        self.trace: Any = None
        self._comm, self._all = comm, comm._transport.cached(_Inside)
        self._own = 0.0  # those seconds, less what others have added since the last step
        self._all.averagers += 1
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
        if _PROFILER in _modules and getattr(_modules[_PROFILER], "_is_profiler_enabled", False):
            self._observe(_modules[_PROFILER])
        elif self.calls >= self._next_sample or self.trace is not None:
            self._observe(None)
        self.entered = perf_counter()

    def end(self, calls: int) -> None:
        """Note that a call has ended; it was a step if the count of `calls` has grown."""
        now = perf_counter()
        if self._is_observed:
            self._end_observation(now, calls > self.calls)
        inside = now - self.entered
        if self._all.averagers > 1:
            self._all.seconds += inside
            self._own += inside
        if calls > self.calls:
            if self.left:
                self.steps.append((self.entered - self.left, inside, self._all.seconds - self._own))
            self.calls, self.left, self._own = calls, now, self._all.seconds
        elif self.left:  # neither computation nor a step: a report, for one
            self.left += inside

    def _counters(self) -> tuple[float, int]:
        """Return the seconds that this rank has waited for data, and the bytes that it has sent."""
        transport, waiting, sent = self._comm._transport, 0.0, 0
        traffic = transport.traffic
        # Its properties would make a call for each counter, and another thread may add one.
        for counter in [*traffic.operations.values()]:
            waiting, sent = waiting + counter.waiting, sent + counter.bytes_sent
        # The delay of an emulated link does not count as waiting, but no encoding counts there.
        return waiting if transport.options.link is None else traffic.seconds, sent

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
            is_warm = self.calls >= self.warm_up
            since = max(self.reported, self.warm_up if is_warm else 0)
            wanted = self.calls + (1 if self.calls - since < _FIRST_SAMPLES else _SAMPLE_PERIOD)
            self._next_sample = wanted if is_warm else min(wanted, self.warm_up)

    def count_new(self) -> int:
        """Return how many steps a report covers: the new ones, if possible after the warm-up."""
        count = min(len(self.steps), max(MIN_STEPS, self.calls - self.reported))
        self.reported = self._next_sample = self.calls
        return min(count, self.calls - self.warm_up) if self.calls > self.warm_up else count
