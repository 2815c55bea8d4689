"""The seconds in the messages of a search that stands still, after calls of known times."""

from contextlib import nullcontext
from types import SimpleNamespace

import numpy as np
import pytest
from fake_clock import known_times

from paropt_hpc._util import stopwatch
from paropt_hpc.comm.adaptive_timeout import AdaptiveTimeout
from paropt_hpc.comm.communicator import DEFAULT_TIMEOUT
from paropt_hpc.errors import CollectiveTimeout
from paropt_hpc.metaheuristics import (
    Budget,
    Columns,
    Problem,
    Real,
    Record,
    Space,
    TrialTable,
    make_sampler,
)
from paropt_hpc.metaheuristics.scipy_api import error_messages, group_calls, user_function
from paropt_hpc.metaheuristics.scipy_api.constraints import SciPyConstraints
from paropt_hpc.metaheuristics.trials import dispatcher, messages
from paropt_hpc.runs import StopRequest

SPACE = Space({"x": Real(0, 1)})
ROW = np.zeros(1)


@pytest.fixture
def clock(monkeypatch):
    return known_times(monkeypatch, group_calls, stopwatch, dispatcher, user_function)


class Worker:
    """The channel to rank 1, whose evaluations take these whole seconds; the next never ends."""

    ranks, size = (1,), 2

    def __init__(self, clock, seconds):
        self._clock = clock
        self._seconds = iter(seconds)
        self._due = np.inf
        self.began = None

    def post(self, workers, tasks):
        if tasks and tasks[0][0] == messages.TASK:
            self.began = self._clock.now
            self._due = self.began + next(self._seconds, np.inf)

    def take(self, timeout):
        self._clock.sleep(timeout)
        if self._clock.now < self._due:
            return []
        self._due = np.inf
        return [messages.result_message(0, Record(0, ROW, [0.0]))]


@pytest.mark.parametrize(
    ("timeout", "silent"),
    # A rank may be silent for 1.5 timeouts and 2 s. The default is 20 times the longest evaluation.
    [(40, 63), (DEFAULT_TIMEOUT, 753)],
)
def test_the_scheduler_counts_from_the_start_of_the_silent_evaluation(clock, timeout, silent):
    problem = Problem(Columns(SPACE, 1))
    search = make_sampler("random", SPACE), Budget(evaluations=9), problem
    made = dispatcher.Dispatcher(*search, TrialTable(problem.columns), StopRequest())
    worker = Worker(clock, [3, 25, 8])
    with pytest.raises(CollectiveTimeout) as raised:
        made.serve(worker, AdaptiveTimeout(SimpleNamespace(timeout=timeout)), heartbeat=30)
    assert str(raised.value).startswith(f"evaluation 3 on rank 1 has not responded for {silent} s;")
    assert clock.now - worker.began == silent


def function_of(f):
    return user_function.UserFunction(f, (), SPACE, True, SciPyConstraints(None, SPACE))


@pytest.mark.parametrize(
    ("calls", "silent"),
    # It looks every 5 s, and warns after 30 mean calls, or after 60 s without any call.
    [([0.5, 1, 0.25, 4.25], 50), ([], 65)],
)
def test_minimize_counts_from_the_last_call_that_has_returned(clock, caplog, calls, silent):
    function, looks = function_of(clock.slowed(np.sum, calls)), []

    def wait(seconds):
        """Let a call return before every other look, and then none."""
        looks.append(seconds)
        if len(looks) % 2 == 0 and function.calls < len(calls):
            function.value(ROW)
        return len(looks) > 100

    error_messages._warn_of_stall(function, SimpleNamespace(wait=wait))
    (message,) = caplog.messages
    assert message.startswith(f"no call of f has returned on the last rank for {silent} s,")
    assert sum(looks[2 * len(calls) :]) == silent


@pytest.mark.parametrize(("timeout", "seconds"), [(40, 40), (DEFAULT_TIMEOUT, 325)])
def test_a_group_gets_its_longest_call_beyond_the_default_timeout(
    clock, caplog, monkeypatch, timeout, seconds
):
    allowed = []

    def patience(seconds):
        allowed.append(seconds)
        return nullcontext()

    def gathered(report):
        if report.cause:
            raise CollectiveTimeout
        return [report]

    function = function_of(clock.slowed(lambda x: 1 / float(x[0]), [3, 25, 8, 90]))
    group, aborts = SimpleNamespace(timeout=timeout, patience=patience), []
    calls = group_calls.GroupCalls(group, function, 1)
    monkeypatch.setattr(group_calls, "_GRACE", 0)
    monkeypatch.setattr(calls, "_gathered", gathered)
    monkeypatch.setattr(calls, "_abort", aborts.append)
    for x in 1, 1, 1, 0:
        calls._evaluate(group_calls._Task(None, ROW + x, group_calls.running_number()))
    assert f"the job ends unless it returns within {seconds} s\n" in caplog.text
    assert f"its group has not returned within {seconds} s;" in aborts[0]
    assert allowed[-1] == seconds
