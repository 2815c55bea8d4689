"""`Averager.report` and ``PAROPT_TRACE`` on real ranks, with a planted clock."""

import copy
import json
import os
import socket

import numpy as np
import pytest
from mpi4py import MPI

from paropt_hpc import Averager
from paropt_hpc.averaging import recorder
from paropt_hpc.comm import Communicator, SerialCommunicator
from paropt_hpc.errors import ConfigError, RankFailed

WORLD = MPI.COMM_WORLD
OPTIONS = [
    {},
    {"bits": 4},
    {"bits": 1},
    {"density": 0.1},
    {"density": 0.04, "bits": 2, "hierarchical": True},
    {"topology": "ring"},
    {"topology": "one-peer-exponential"},
    {"topology": "mesh", "bits": 4, "overlap": True, "hierarchical": True},
]


@pytest.mark.parametrize("node_size", [None, 1, 2])
@pytest.mark.parametrize("options", OPTIONS, ids=str)
def test_it_works_in_every_step_and_changes_no_result(options, node_size):
    with Communicator(WORLD, node_size=node_size) as comm:
        average, control = Averager(comm, **options), Averager(comm, **options)
        assert "change nothing" in str(average.report())
        values = np.random.default_rng(comm.rank).standard_normal((4, 128, 64), np.float32)
        expected = [control(one) for one in values]
        control.finish(values[0])
        for steps, one in enumerate(values):
            assert np.array_equal(average(one), expected[steps])
            report = average.report()
            assert report.steps == steps
        average.finish(values[0])
        assert sum(report.shares.values()) == pytest.approx(1)
        assert min(report.shares.values()) >= 0
        assert (report.link_bytes > 0) == (comm.shape.nodes > 1)
        assert WORLD.allgather(str(report)) == comm.size * [str(report)]
        assert str(report).splitlines()[-1].startswith("recommendation: ")
        Averager(comm, **report.options)


def test_it_names_the_slow_rank_of_the_steps_since_the_last_report(comm, monkeypatch):
    average, now = Averager(comm), [1000.0 * (1 + comm.rank)]
    monkeypatch.setattr(recorder, "perf_counter", lambda: now[0])
    average(1.0)
    step = average._method.step
    for slow in (0, comm.size - 1):
        own = 3 if comm.rank == slow else 1

        def waits(*vectors, own=own):
            now[0] += 3 - own
            step(*vectors)

        monkeypatch.setattr(average._method, "step", waits)
        for _ in range(12):
            now[0] += own
            average(1.0)
        report = average.report()
        assert (report.steps, report.step_seconds, report.changes) == (12, 3, False)
        assert report.waiting == pytest.approx(2 - 2 / comm.size)
        if comm.size > 1:
            assert (report.diagnosis, report.slow_rank) == ("slow rank", slow)
            assert f"rank {slow} on {socket.gethostname()}" in str(report)


@pytest.mark.parametrize("earlier", ["report", "finish", "another Averager"])
def test_waiting_in_an_earlier_collective_is_still_waiting(comm, monkeypatch, earlier):
    average, other, now = Averager(comm), Averager(comm), [1000.0]
    monkeypatch.setattr(recorder, "perf_counter", lambda: now[0])
    average(1.0), other(1.0)
    own = 3 if comm.rank == 0 else 1
    method, name = (other._method, "step") if " " in earlier else (average._method, "compare_steps")

    inner = getattr(method, name)

    def waits(*vectors):
        now[0] += 3 - own
        inner(*vectors)

    monkeypatch.setattr(method, name, waits)
    for _ in range(11):
        now[0] += own
        {"report": lambda _: average.report(), "finish": average.finish}.get(earlier, other)(1.0)
        average(1.0)
    report = average.report()
    assert report.step_seconds == pytest.approx(3)
    assert report.waiting == pytest.approx(2 - 2 / comm.size)
    assert report.slow_rank == (0 if comm.size > 1 else None)


@pytest.mark.parametrize("warmup_steps", [3, 30])
def test_it_counts_the_bytes_after_the_warm_up(warmup_steps):
    with Communicator(WORLD, node_size=1) as comm:
        average = Averager(comm, density=0.04, bits=2, warmup_steps=warmup_steps)
        for values in np.random.default_rng(comm.rank).standard_normal((35, 20_000), np.float32):
            before = comm.traffic.bytes_sent
            average(values)
        sent = comm.traffic.bytes_sent - before
        assert average.report().link_bytes == pytest.approx(sent, rel=0.1)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("options", [{}, {"topology": "ring"}], ids=str)
def test_it_names_unequal_numbers_of_steps(options):
    average = Averager(comm := Communicator(WORLD, timeout=30), **options)

    def loop():
        for _ in range(2 + (comm.rank == 0)):
            average(np.ones(3))
        average.report()

    with pytest.raises(RankFailed, match="equally many steps"):
        loop()
    WORLD.Barrier()
    comm.abandon()


def test_the_record_is_bounded_and_not_saved():
    average = Averager(SerialCommunicator())
    for _ in range(2 * recorder.MAX_STEPS):
        average(1.0)
    assert average.report().steps == recorder.MAX_STEPS
    assert not copy.copy(average._engine.recorder).steps
    average.load_state_dict(average.state_dict())
    assert average.report().steps == 0


@pytest.mark.parametrize("ending", ["report", "finish"])
def test_the_trace_has_all_ranks_and_a_listener_stays(folder, monkeypatch, ending):
    path, heard = folder / "trace.json", []
    monkeypatch.setenv("PAROPT_TRACE", str(path))
    with Communicator(WORLD) as comm:
        average = Averager(comm)
        comm.listen(listener := lambda name, *_: heard.append(name))
        for calls in 3, 6:
            for _ in range(3):
                average(np.ones(5))
            assert heard.count("allreduce") >= calls
            average.report() if ending == "report" else average.finish(np.ones(5))
            events = json.loads(path.read_text())["traceEvents"]
            for rank in range(comm.size):
                names = [one["name"] for one in events if one["tid"] == rank]
                assert (names.count("average"), names.count("compute")) == (calls, calls - 1)
                assert names.count("allreduce") >= calls
        assert comm.traffic.listener is listener


def test_a_trace_stays_in_its_first_folder(comm, folder, monkeypatch):
    monkeypatch.chdir(folder)
    monkeypatch.setenv("PAROPT_TRACE", "trace.json")
    average = Averager(comm)
    monkeypatch.chdir(folder.parent)
    average.finish(np.ones(5))
    comm.barrier()
    assert (folder / "trace.json").exists()


def test_a_trace_without_a_folder_is_refused_on_all_ranks(comm, tmp_path, monkeypatch):
    monkeypatch.setenv("PAROPT_TRACE", str(tmp_path / "none" / "trace.json"))
    with pytest.raises(ConfigError, match="there is no folder"):
        Averager(comm)


def test_a_trace_replaces_no_pipe(comm, tmp_path, monkeypatch):
    os.mkfifo(path := tmp_path / "pipe")
    monkeypatch.setenv("PAROPT_TRACE", str(path))
    with pytest.raises(ConfigError, match="a device or a pipe"):
        Averager(comm)
