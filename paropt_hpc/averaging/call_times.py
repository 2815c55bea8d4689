"""The times of an `Averager`'s latest calls on this rank; it sends nothing."""

import sys
import threading
from collections import deque
from collections.abc import Callable
from time import perf_counter
from typing import Any

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.core.native_endpoint import Totals
from paropt_hpc.comm.network.emulated_link import delays

CALLBACK_THREAD = "paropt-callback"  # the name of a thread that JAX waits for
MAX_STEPS = 512
MIN_STEPS = 10  # a report looks back so far, even past the previous one
_FIRST_SAMPLES = 16
_SAMPLE_PERIOD = 211  # of two calls in a row; a prime, since some methods repeat after a few steps
_SHORT_STEP = 1e-3  # seconds with the computation, of which reading the counters would take 3%
_SHORT_PERIOD = 13  # of the samples of such steps, if they vary
_BLOCKING = {"allreduce", "allgather", "broadcast", "barrier", "gather", "gather_scalars"}
_PROFILER = "torch.autograd.profiler"
_modules = sys.modules


class _SharedSeconds:
    """The seconds in the calls of all Averagers on a communicator, once it has had several."""

    def __init__(self) -> None:
        self.seconds, self.averagers = 0.0, 0


class Recorder:
    """Reads the clock twice per call. The counters of the traffic take longer, and are sampled.

    If a step `varies`, so that none can stand for the others, they are read in all but short ones.

    Attributes
    ----------
    steps : deque of (float, float, float, float)
        The seconds before a call, in it, the part of the former in other Averagers, and its end.
    samples : deque of (int, float, int, int)
        The number of a call, the seconds in which it did not wait for data, its bytes, and its
        collectives.
    blocked : deque of (int, float)
        The number of a call, and the seconds before it in the user's own collectives of ours.
    entered, left : float
        When the latest call began and ended. `left` is 0 if the next call is not to be recorded.
    calls, reported : int
        The number of the latest call, and that at the latest report.
    warm_up : int
        The first calls, which send more than later ones.
    varies : bool
        Whether the method may change its bytes or its work from step to step.
    trace : LoopTrace or None
    """

    def __init__(self, comm: Communicator) -> None:
        self.steps: deque[tuple[float, float, float, float]] = deque(maxlen=MAX_STEPS)
        self.samples: deque[tuple[int, float, int, int]] = deque(maxlen=MAX_STEPS)
        self.blocked: deque[tuple[int, float]] = deque(maxlen=2 * _FIRST_SAMPLES)
        self._blocked_before: float | None = None  # if the previous call was a sampled step
        self._creator = self._caller = threading.current_thread()
        self.entered = self.left = 0.0
        self.calls = self.reported = self.warm_up = self._next_sample = 0
        self.varies = False
        self._first_of_form = 0  # the call with which the method has last changed its encoding
        self._rare = -1  # the calls before the last step that was unlike the others
        self._is_second_call = False
        self._transfer: float | None = None  # the seconds of the present call, by a GPU's clock
        self.trace: Any = None
        self._comm, self._all = comm, comm.transport.cached(_SharedSeconds)
        self._own = 0.0  # those seconds, less what others have added since the last step
        self._all.averagers += 1
        self._is_observed = False
        self._range: Any = None
        self._totals = Totals(_BLOCKING)

    def __reduce__(self) -> tuple[Any, ...]:
        """Leave the times out of a pickle."""
        return Recorder, (self._comm,)

    def restart(self, calls: int) -> None:
        """Forget all, and skip the next call, which allocates and connects."""
        self.steps.clear()
        self.samples.clear()
        self.blocked.clear()
        self.left, self._blocked_before = 0.0, None
        self.calls = self.reported = self._next_sample = calls
        self._first_of_form = 0
        self._rare = -1

    def note_new_encoding(self) -> None:
        """Let reports begin after the present call, which has not sent its arrays yet."""
        self._first_of_form = self.calls + 1
        self._observe(None)

    def note_rare_step(self) -> None:
        """Keep the present call out of the samples, which stand for all other steps."""
        self._rare = self.calls

    def note_second_call(self) -> None:
        """Count the present call as a part of the last step."""
        self._is_second_call = True

    def note_gpu(self, seconds: float, transfer: float | None) -> None:
        """Go by the clock of a GPU, for which the call has taken so long, and so its messages.

        The host has begun earlier, and has waited for the user's kernels.
        """
        self.entered = max(perf_counter() - seconds, self.left or self.entered)
        self._transfer = transfer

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
                aside = self._all.seconds - self._own
                self.steps.append((self.entered - self.left, inside, aside, now))
            if self.varies and (now - self.left > _SHORT_STEP or calls % _SHORT_PERIOD == 0):
                self._next_sample = calls
            self.calls, self.left, self._own = calls, now, self._all.seconds
        elif self.left:  # neither computation nor a step: a report, for one
            self.left += inside
            if self._is_second_call and self.steps:
                before, first, aside, ended = self.steps[-1]
                self.steps[-1] = before, first + inside, aside, ended + inside
        self._is_second_call = False
        self._transfer = None

    def leave_out(self, work: Callable[[], None]) -> None:
        """Do rare work inside a call without recording it; it would look like an unsteady link."""
        began = perf_counter()
        work()
        seconds = perf_counter() - began
        self.entered += seconds
        if self.left:
            self.left += seconds

    def _counters(self) -> tuple[float, int, float, int]:
        """Return the seconds waited for data, the bytes, the seconds blocked, and the calls."""
        transport = self._comm.transport
        if self.trace is not None:
            _ = transport.traffic  # which shows the native operations to the trace
        waiting, sent, blocked, calls = self._totals.of(transport)
        waiting += delays.seconds  # which the traffic does not count as waiting
        return waiting, sent, blocked, calls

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
            self._sample(now)
        elif not self._is_second_call:
            self._blocked_before = None
        elif self._blocked_before is not None:  # its collectives are not the user's
            self._blocked_before += self._counters()[2] - self._before[2]

    def _sample(self, now: float) -> None:
        (waited, sent, blocked, calls), before = self._counters(), self._before
        idle = waited - before[0] if self._transfer is None else self._transfer
        busy = max(0.0, now - self.entered - idle)
        if self.calls != self._rare:
            self.samples.append((self.calls + 1, busy, sent - before[1], calls - before[3]))
        self._caller = threading.current_thread()
        if self._blocked_before is not None:
            seconds = before[2] - self._blocked_before - (self._all.seconds - self._own)
            self.blocked.append((self.calls + 1, max(0.0, seconds)))
        is_warm = self.calls >= self.warm_up
        since = max(self.reported, self.warm_up if is_warm else 0)
        continues = self.calls - since < _FIRST_SAMPLES or self._blocked_before is None
        # The first step of an encoding is not typical.
        continues |= self.calls < self._first_of_form
        self._blocked_before = blocked if continues else None
        wanted = self.calls + (1 if continues else _SAMPLE_PERIOD - 1)
        self._next_sample = wanted if is_warm else min(wanted, self.warm_up)

    def is_in_background(self) -> bool:
        """Return whether the steps run beside the user's loop, which may compute meanwhile."""
        caller = self._caller
        # A thread that Python has not started runs the callbacks of JAX, which waits for them.
        is_callback = caller.name.startswith(("Dummy-", CALLBACK_THREAD))
        if caller is threading.main_thread() or is_callback:
            return False
        is_pooled = caller is not self._creator and caller.name.startswith("ThreadPoolExecutor")
        return is_pooled or caller is not threading.current_thread()

    def count_new(self) -> int:
        """Return how many steps a report covers: new ones of the last encoding, after a warm-up."""
        count = min(len(self.steps), max(MIN_STEPS, self.calls - self.reported))
        count = min(count, max(1, self.calls - self._first_of_form))
        self.reported = self._next_sample = self.calls
        return min(count, self.calls - self.warm_up) if self.calls > self.warm_up else count
