"""The seconds and speedups of the demo, for runs whose parts take known times."""

import importlib.util
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from fake_clock import known_times

import paropt_hpc
from paropt_hpc.accel.profile_records import EXACT, Records, Totals
from paropt_hpc.accel.profile_report import table
from paropt_hpc.comm import SerialCommunicator


@pytest.fixture
def demo():
    spec = importlib.util.spec_from_file_location(
        "demo", Path(__file__).parents[2] / "examples" / "demo.py"
    )
    spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
    return module


def test_the_seconds_of_a_training_leave_out_only_the_evaluation(demo, monkeypatch):
    clock = known_times(monkeypatch, demo)
    monkeypatch.setattr(demo, "WIDTHS", (64, 10))
    monkeypatch.setattr(demo, "STEPS", 10)
    clock.slow_down(demo, "gradients_of", 0.1)

    def averager(comm, method):
        average = clock.slowed(lambda *_, out: None, {None: 0.8, "gossip": 0.05}[method])
        average.finish = clock.slowed(lambda *_, out: None, 0.5)
        average.gradients = lambda *_, at, out: None
        average.comm = SerialCommunicator()
        return average

    monkeypatch.setattr(paropt_hpc, "Averager", averager)
    comm = SimpleNamespace(rank=0, size=1, allreduce=clock.slowed(np.copy, 7), bcast=float)
    x, y = np.random.default_rng(0).random((200, 64), "f"), np.arange(200) % 10
    dense, gossip = (demo.train(comm, name, (x, x, y, y), np.inf) for name in (None, "gossip"))
    assert [seconds for seconds, _ in dense["curve"]] == pytest.approx([4.5, 9])
    *_, seconds, _, _, speedup = demo.line_of(gossip, dense).split()
    assert (seconds, speedup) == ("2.0", "4.5")


def test_the_speedup_of_the_sums_is_that_of_the_whole_runs(demo, monkeypatch, capsys):
    def run(command, env, **options):
        summing, whole = {"0": (11, 12), "1": (0.5, 1.5)}[env["PAROPT_SKIP_ZEROS"]]
        totals = Totals(10, summing, waiting=0.2, setup=0.3, sent=2_000_000)
        (records := Records()).add(None, EXACT, 1000, totals)
        profile = "\n".join(table(records, whole))
        return SimpleNamespace(returncode=0, stderr=profile, stdout="error 0.25, checksum 7")

    monkeypatch.setattr(demo, "subprocess", SimpleNamespace(run=run))
    demo.compare_sums([])
    _, *lines = (" ".join(line.split()) for line in capsys.readouterr().out.splitlines())
    assert lines == [
        "dense all-reduce 10 2.0 MB 12.0 0.25 7 1.0",
        "zeros skipped 10 2.0 MB 1.5 0.25 7 8.0",
    ]
