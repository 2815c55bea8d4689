"""An error in a call or in its receiver starts no further call, and leaves none running."""

import signal
import threading
import time
from functools import partial

import pytest

from paropt_hpc.metaheuristics.objectives.threads import run_in_threads


@pytest.mark.parametrize("culprit", ["call", "take"])
def test_an_error_is_raised_after_the_running_calls(culprit):
    started, finished, both = [], [], threading.Barrier(2)

    def call(index):
        started.append(index)
        if index < 2:
            both.wait()
        time.sleep(0.1 if index else 0)
        finished.append(index)
        if culprit == "call" and not index:
            raise IndexError(culprit)

    def take(index, result):
        if culprit == "take":
            raise IndexError(culprit)
        return True

    with pytest.raises(IndexError, match=culprit):
        run_in_threads([partial(call, index) for index in range(200)], 2, take, pytest.fail)
    assert 2 <= len(started) < 200
    assert sorted(finished) == sorted(started)


@pytest.mark.usefixtures("python_hears_ctrl_c")
def test_ctrl_c_ends_the_calls_for_which_an_error_waits():
    running, failed, aborted = threading.Event(), threading.Event(), threading.Event()

    def call():
        running.set()
        failed.wait()
        time.sleep(0.1)
        signal.raise_signal(signal.SIGINT)
        aborted.wait(30)

    def take(index, result):
        failed.set()
        raise OSError

    with pytest.raises(KeyboardInterrupt):
        run_in_threads([running.wait, call], 2, take, aborted.set)
    assert aborted.is_set()
