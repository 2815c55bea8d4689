"""A report leads back to the exact mean where skipping zeros sends less than a lossy mean."""

import re

import numpy as np
import pytest

from paropt_hpc import Averager
from paropt_hpc.averaging import call_times, sparsity_sampling
from paropt_hpc.averaging.report import recommendation
from paropt_hpc.comm import Communicator

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, gate=(3,))]

N = 1 << 17
LOSSY = [{"rtol": 1e-4}, {"method": "quantized"}, {"bits": 8}, {"density": 0.2}]


@pytest.fixture
def nodes(world, monkeypatch):
    monkeypatch.setenv("PAROPT_SKIP_ZEROS", "always")
    with Communicator(world, node_size=1) as comm:
        yield comm


def report_after(average, density, steps=8):
    rng = np.random.default_rng(average.comm.rank)
    for _ in range(steps):
        x = np.where(rng.random(N) < density, rng.standard_normal(N), 0).astype("f4")
        average({"table": x[:-1000].reshape(-1, 8), "bias": x[-1000:], "loss": 1.0})
    return average.report()


@pytest.mark.parametrize("options", LOSSY, ids=str)
def test_it_names_the_exact_mean_with_its_bytes_and_no_tolerance(nodes, options):
    report = report_after(Averager(nodes, **options), 0.01)
    assert (report.options, report.changes, report.step_cost) == ({}, True, 1)
    assert re.findall(r"Averager\(.*?\)|rtol", str(report)) == ["Averager(comm)"]
    promised = float(re.search(r"would send about (\S+) kB", str(report))[1])
    exact = report_after(Averager(nodes), 0.01)
    assert 1e3 * promised == pytest.approx(exact.link_bytes, rel=0.2)


@pytest.mark.medium
@pytest.mark.parametrize("options", LOSSY[:2], ids=str)
def test_it_follows_the_zeros_of_the_latest_steps(nodes, options):
    average = Averager(nodes, **options)
    for density in 1, 0.01, 1:
        assert ("skips the zeros" in str(report_after(average, density, 10))) == (density < 1)


def test_it_does_not_name_an_exact_mean_that_would_send_more(nodes):
    assert "skips the zeros" not in str(report_after(Averager(nodes, method="quantized"), 0.2))


@pytest.mark.parametrize(
    "is_dense", [lambda call: call % 4 == 3, lambda call: call >= 100], ids=["in turns", "late"]
)
def test_nor_does_it_if_only_some_calls_are_sparse(nodes, is_dense):
    average = Averager(nodes, method="quantized")
    rng = np.random.default_rng(nodes.rank)
    for call in range(140):
        x = rng.standard_normal(N // 4, "f4")
        average(x if is_dense(call) else np.where(rng.random(x.size) < 0.01, x, 0))
    assert "skips the zeros" not in str(average.report())


def test_short_arrays_beside_a_sparse_one_count_in_full(nodes):
    def report_of(average):
        rng = np.random.default_rng(nodes.rank)
        for _ in range(8):
            sparse = np.where(rng.random(N) < 0.002, 1, 0).astype("f4")
            average([sparse, *rng.standard_normal((150, 16), "f4")])
        return average.report()

    said = str(report_of(Averager(nodes, method="quantized")))
    promised = float(re.search(r"would send about (\S+) kB", said)[1])
    assert 1e3 * promised == pytest.approx(report_of(Averager(nodes)).link_bytes, rel=0.3)


def test_the_bytes_are_exact_if_all_lines_are_alike(nodes, monkeypatch):
    # On three ranks 4 bits send even less, and the times would decide which is recommended.
    monkeypatch.setattr(recommendation, "exact_suits_all_loops", lambda *_: True)
    x = np.zeros((N // 16, 16), "f4")
    x[:, nodes.rank % 4] = 1

    def report_of(average):
        for _ in range(4):
            average(x)
        return average.report()

    lossy = report_of(Averager(nodes, bits=8))
    promised = float(re.search(r"would send about (\S+) kB", lossy.remark)[1])
    assert 1e3 * promised == pytest.approx(report_of(Averager(nodes)).link_bytes, rel=0.02)


def test_without_skipping_the_tolerance_stays(world, monkeypatch):
    monkeypatch.setenv("PAROPT_SKIP_ZEROS", "0" if world.rank else "1")
    with Communicator(world, node_size=1) as comm:
        assert report_after(Averager(comm, rtol=1e-4), 0.01).options == {"rtol": 1e-4}


def test_few_calls_are_sampled_and_that_is_no_part_of_a_step(nodes, monkeypatch):
    seen = []
    monkeypatch.setattr(sparsity_sampling, "sample_of", lambda _, calls, dtype: seen.append(calls))
    monkeypatch.setattr(call_times, "perf_counter", lambda: 1.0 + len(seen))
    average, x = Averager(nodes, bits=8), np.ones(8192, "f4")
    average(x)
    average.finish(x)
    assert seen == []
    for _ in range(270):
        average(x, out=x)
    assert seen == [1, 3, 6, 11, 20, 37, 70, 135, 200, 265]
    assert {step[:2] for step in average._engine.recorder.steps} == {(0, 0)}
