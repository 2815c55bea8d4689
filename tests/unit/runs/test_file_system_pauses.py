"""A rank outlasts a pause of its file system up to the longer of two limits."""

import threading

import pytest

from paropt_hpc.runs import file_waits
from paropt_hpc.runs.file_system_pauses import Heartbeats


@pytest.mark.parametrize(("usual", "longest"), [(0.001, 1000), (1000, 0.001)])
def test_a_pause_between_the_two_limits_is_outlasted(tmp_path, monkeypatch, usual, longest):
    monkeypatch.setattr(file_waits, "MAX_PAUSE", longest)
    beats = threading.Semaphore(0)
    pause = Heartbeats(tmp_path, beats.release, 0.001, usual)
    assert pause.during(lambda: all(beats.acquire() for _ in range(5)))
