"""The kernels' figures of `paropt bench`, for calls that take known times."""

import json

import numpy as np
import pytest
from fake_clock import known_times

from paropt_hpc.bench import kernel_cases, output, timing
from paropt_hpc.bench.run import Measured
from paropt_hpc.bench.terminal_output import summary_of
from paropt_hpc.bench.timing import Timer, hot
from paropt_hpc.comm import SerialCommunicator

MACHINE = dict.fromkeys(["ranks", "nodes", "cores", "processor", "numpy", "mpi", "threads"], 1)


@pytest.fixture
def clock(monkeypatch):
    return known_times(monkeypatch, timing)


def microseconds(*values):
    return [value / 1e6 for value in values]


def last_row(text):
    *_, line = (line for line in text.splitlines() if line.startswith("|"))
    return [cell.strip() for cell in line.split("|")[1:-1]]


def test_a_kernel_is_compared_with_a_copy_and_the_best_baseline(clock, monkeypatch):
    monkeypatch.setattr(kernel_cases, "rank_threads", lambda: 1)
    timer = Timer("bench", repeats=3, synchronise=lambda: clock.sleep(1))
    # The first call warms up, and ours is checked before that.
    clock.slow_down(kernel_cases.topk, "select", microseconds(700, 900, 90, 10, 20))
    clock.slow_down(np, "argpartition", microseconds(900, 400, 30, 500))
    clock.slow_down(np, "flatnonzero", microseconds(900, 150, 800, 160))
    clock.slow_down(np, "copyto", microseconds(900, 5, 4, 60))
    kernel_cases.Cases(SerialCommunicator(), timer, gpu=False).subjects()[0](100_000)
    measured = Measured(MACHINE, timer.rows, [])
    ours = ["Top-k: select", "0.400", "20.0", "80.0", "NumPy partition"]
    assert last_row(summary_of(measured)) == [*ours, "2.50", "8.00"]
    assert last_row(output.text_of(measured)) == [*ours, "8.00"]


def test_the_file_has_the_times_in_the_cache_and_with_threads(clock, tmp_path, monkeypatch):
    monkeypatch.setattr(output, "_draw", lambda *given: False)
    timer = Timer("bench", repeats=3)
    timer.case(
        "codec, 1",
        {"ours": clock.slowed(int, [50, 2, 9, 1])},
        {"theirs": hot(clock.slowed(int, 4 * [40, 6, 5]), times=3)},
        moved=8 * 10**9,
        limit_s=0.25,
        before=lambda: clock.sleep(100),
        threaded=lambda call: clock.slowed(int, [50, 0.25, 0.5, 4]),
    )
    output.save(Measured(MACHINE | {"threads": 4}, timer.rows, []), tmp_path)
    stored = json.loads((tmp_path / "bench.json").read_text())
    times = [(row["median_s"], row["min_s"], row["threaded_s"]) for row in stored["rows"]]
    assert times == [(2, 1, 0.5), (6, 6, None)]
    assert [one["ratio"] for one in stored["ratios"]] == [3]
    figures = ["8000", "4.00", "16.0", "32.0", "theirs", "3.00"]
    assert last_row((tmp_path / "bench.md").read_text())[1:] == figures
