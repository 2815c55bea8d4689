"""A report times the kernels once, and predicts with the speed of the slowest rank."""

import pickle
import sys

import numpy as np
import pytest
from fake_clock import known_times
from mpi4py import MPI

from paropt_hpc import Averager
from paropt_hpc.averaging import call_times
from paropt_hpc.averaging.report import codec_speed, gathering
from paropt_hpc.bench.kernel_cases import using_threads
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels import few_bits

pytestmark = pytest.mark.ranks(2, gate=(3,))

WORLD = MPI.COMM_WORLD
ENTRIES = 100_000
TRANSFER = 130e-6  # seconds; 25 Gbit/s on two nodes
IS_LAST = WORLD.rank == WORLD.size - 1


@pytest.fixture
def clock(monkeypatch):
    counters = call_times.Recorder._counters

    def without_waits(own):  # the native collectives count them by the real clock
        _, sent, _, calls = counters(own)
        return 0.0, sent, 0.0, calls

    monkeypatch.setattr(call_times.Recorder, "_counters", without_waits)
    monkeypatch.setattr(gathering, "_barrier_seconds", lambda _: 5e-6)
    return known_times(monkeypatch, call_times, codec_speed)


@pytest.fixture
def stepped(clock):
    """Return a function that makes an exact mean, whose steps have only waited for the link."""
    made = []

    def make(entries=ENTRIES, node_size=1, dtype=np.float32):
        made.append(Communicator(WORLD, node_size=node_size))
        average, values = Averager(made[-1]), np.ones(entries, dtype)
        average(values, out=values)
        clock.slow_down(average._method, "step", TRANSFER)
        for _ in range(3):
            average(values, out=values)
        return average

    yield make
    for comm in made:
        comm.free()


@pytest.fixture
def kernels(clock):
    """Return a function that sets the nanoseconds per entry, and returns the encoded arrays."""

    def slow_down(nanoseconds):
        seen = []

        def cost(values, *_):
            seen.append((values.size, values.dtype))
            return 0.75e-9 * nanoseconds * values.size * (9 if len(seen) == 1 else 1)

        clock.slow_down(few_bits, "encode", cost)
        clock.slow_down(few_bits, "decode", lambda *x, **_: 0.25e-9 * nanoseconds * x[4].size)
        return seen

    return slow_down


def agreed(report):
    assert WORLD.allgather(str(report)) == WORLD.size * [str(report)]
    return report


@pytest.mark.parametrize(("slowest", "options"), [(0.2, {"method": "quantized"}), (3, {})])
def test_the_slowest_rank_decides_whether_a_fast_link_gains(stepped, kernels, slowest, options):
    average = stepped()
    kernels(slowest if IS_LAST else 0.1)
    with using_threads(3 if IS_LAST else 2):
        report = agreed(average.report())
    assert report.options == options, str(report)
    assert "the encoding was timed with 3 threads" in report.remark
    assert str(report).count("timed with 3 threads") == 1


def test_the_speed_is_that_of_the_warm_passes(stepped, kernels):
    average = stepped()
    kernels(0.4)
    with using_threads(1):
        assert codec_speed.own_coding(average._engine)[:4] == pytest.approx(
            (4e-10, 2e-10, 2e-10, 1)
        )


def test_work_without_threads_keeps_the_speed_of_one_core(stepped, kernels, monkeypatch):
    average = stepped()
    kernels(0.4)
    monkeypatch.setattr(codec_speed, "cores_per_rank", lambda _: 4)
    with using_threads(4):
        monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
        assert codec_speed.own_coding(average._engine) == pytest.approx((4e-10, 1e-9, 1e-9, 4, 4))
        monkeypatch.setenv("OMP_NUM_THREADS", "4")
        assert codec_speed.own_coding(average._engine) == pytest.approx((4e-10, 1e-9, 2e-10, 4, 4))
        monkeypatch.setattr(codec_speed, "cores_per_rank", lambda _: 1)
        monkeypatch.setattr(codec_speed, "binding_advice", lambda _: "another binding")
        assert "OMP_NUM_THREADS" not in codec_speed.own_coding(average._engine).remark


def test_it_times_once_for_a_number_of_threads_and_changes_no_state(stepped, kernels):
    average = stepped(dtype=np.float64)
    seen, state = kernels(1), pickle.dumps(average.state_dict())
    counts = []
    for threads in 1, 1, 2:
        with using_threads(threads):
            average.report()
        counts.append(len(seen))
    assert 0 < counts[0] == counts[1] < counts[2]
    assert set(seen) == {(ENTRIES, np.dtype(np.float64))}
    assert pickle.dumps(average.state_dict()) == state


def test_memory_and_time_are_bounded(stepped, kernels, monkeypatch):
    monkeypatch.setattr(codec_speed, "_MAX_BYTES", 4 * 70_000)
    average = stepped()
    seen = kernels(1e4)
    average.report()
    assert seen == [(70_000, np.float32)]


@pytest.mark.mpi(min_size=3)
def test_a_rank_times_its_share_of_the_node(stepped, kernels):
    average = stepped(200_000, node_size=2)
    seen = kernels(1)
    agreed(average.report())
    assert set(seen) == {(100_000, np.dtype(np.float32))}


@pytest.mark.parametrize("arguments", [{"node_size": None}, {"entries": 100}])
def test_nothing_is_timed_or_said_where_nothing_would_be_encoded(stepped, kernels, arguments):
    average = stepped(**arguments)
    seen = kernels(1)
    text = str(average.report())
    assert not seen
    assert "timed" not in text
    assert "assume" not in text


@pytest.mark.parametrize("fault", ["not loaded", "reference", MemoryError, ConfigError])
def test_one_rank_without_kernels_keeps_the_constant_and_says_so(
    stepped, kernels, monkeypatch, fault
):
    def refuse(*_):
        raise fault("planted")

    average = stepped()
    kernels(0.1)
    if IS_LAST and fault == "not loaded":
        monkeypatch.delitem(sys.modules, "paropt_hpc._native")
    elif IS_LAST and fault == "reference":
        monkeypatch.setattr(codec_speed.backend, "name", lambda: "reference")
    elif IS_LAST:
        monkeypatch.setattr(few_bits, "encode", refuse)
    report = agreed(average.report())
    assert not report.changes
    assert "assume that one core encodes in 2 ns per entry" in str(report)
    assert ("paropt_hpc._native" in sys.modules) != (IS_LAST and fault == "not loaded")


@pytest.mark.parametrize(
    ("threads", "cores", "hints"),
    [(1, 16, 1), (16, 4, 1), (6, 8, 0), (1, 0, 0), (3, 3, 0), (3, 5, 0), (3, 6, 1)],
)
def test_threads_that_do_not_fit_the_cores_get_a_hint(threads, cores, hints):
    remark = codec_speed.CodecSpeed(threads=threads, cores=cores).remark
    assert remark.count(f"OMP_NUM_THREADS={cores}") == hints
    assert f"with {threads} thread" in remark
    assert ("threads" in remark) == (threads > 1)
