"""The times that a training, a report and a trace give for steps whose parts take known times."""

import itertools
import json
import logging
from dataclasses import asdict
from functools import partial

import numpy as np
import pytest
from fake_clock import known_times, link_clock

from paropt_hpc import Averager
from paropt_hpc.averaging import call_times, timeline
from paropt_hpc.averaging.report import gathering
from paropt_hpc.comm import Communicator, clock_offsets
from paropt_hpc.comm.allreduce import dense_reducer
from paropt_hpc.comm.core import collective_base
from paropt_hpc.comm.mailbox import Mailbox
from paropt_hpc.comm.network import traffic
from paropt_hpc.comm.transfers import point_to_point
from paropt_hpc.train import Config, Trainer, step, step_metrics
from paropt_hpc.train.report import figures
from paropt_hpc.train.strategies import async_gossip, parameter_server
from paropt_hpc.train.strategies.parameter_server import _GRADIENT

pytestmark = pytest.mark.ranks(2, only=True)


@pytest.fixture
def clock(monkeypatch):
    collectives = clock_offsets, dense_reducer, point_to_point, traffic, collective_base
    loops = async_gossip, gathering, step_metrics, parameter_server, call_times, step
    return known_times(monkeypatch, *collectives, *loops)


@pytest.fixture
def comm(world, clock, monkeypatch):
    """Two nodes without the native collectives, which read the real clock."""
    monkeypatch.setenv("PAROPT_BACKEND", "reference")
    with Communicator(world, node_size=1) as made:
        yield made


def communicate(comm, clock, busy, waiting):
    """Take the time of a collective."""
    began = comm.transport.begin()
    clock.sleep(busy)
    comm.transport.wait_until(clock.slowed(lambda: True, waiting))
    comm.transport.finish("allreduce", began, 0, 0)


def before(owner, name, work, monkeypatch):
    """Let a method do some work first."""
    method = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *x, **named: (work(), method(*x, **named))[1])


def trainer_of(comm, folder, **sections):
    """Return a trainer with two epochs of three steps, on 1,438 samples."""
    settings = {"train": {"epochs": 2, "batch": 700}, "run": {"dir": str(folder / "run")}}
    return Trainer(Config.model_validate(settings | sections), comm)


def test_a_training_prints_its_time_its_rate_and_their_split(
    comm, world, clock, folder, caplog, monkeypatch
):
    trainer = trainer_of(comm, folder, compress={"method": "topk", "density": 0.1})
    exchange, optimizer = trainer.strategy.exchange, trainer.strategy.optimizer
    # Rank 0 computes for 0.4 s less, and waits for that long. The first step connects.
    busy, waiting = iter([0.9, 0.1, 0.2, 0.1, 0.4, 0.1]), 0.06 + 0.4 * (comm.rank == 0)
    before(exchange, "finish", lambda: communicate(comm, clock, next(busy), waiting), monkeypatch)
    clock.slow_down(trainer.model, "loss_and_grad", 0.6 + 0.4 * comm.rank)
    clock.slow_down(exchange.compressor, "compress", 0.2)
    clock.slow_down(optimizer, "update", 0.36)
    clock.slow_down(trainer.model, "end_epoch", 0.24)
    clock.slow_down(trainer.model, "evaluate", 50)
    with caplog.at_level(logging.INFO, "paropt_hpc.progress"):
        summary = trainer.run()
    shown, lines = world.bcast((figures(asdict(summary)), caplog.messages))
    epochs = [line.rpartition(", ")[2] for line in lines if line.startswith("epoch ")]
    assert epochs == ["6.3 s", "12.0 s"]
    expected = {
        "time": "12.00 s",
        "samples/s": "240",
        "compute / compress / update": "40% / 10% / 18%",
        "communicate / wait / other": "15% / 13% / 4%",
        "slowest rank": "1 (1.7x the others)",
        "time in communication": "38.0%",
        "variation of that time": "18%",
    }
    assert {label: shown[label] for label in expected} == expected


def test_a_resumed_training_splits_only_the_time_of_this_process(comm, clock):
    resumed = step_metrics.Meter(comm, spans := step.Spans(), 10, None)
    resumed.load_state({"wall_s": 100.0, "comm_s": 30.0})
    resumed.start()
    with spans.span("compute"):
        clock.sleep(8)
    communicate(comm, clock, busy=4, waiting=2)
    clock.sleep(1)
    resumed.stop()
    assert (resumed.wall_s, resumed.comm_s) == (115, 36)
    split = {kind: seconds for kind, seconds in resumed.gather().items() if seconds}
    assert split == {"compute": 8, "communicate": 4, "wait": 2, "other": 1}


def test_a_server_and_its_worker_count_each_second_once(comm, clock, folder):
    trainer = trainer_of(comm, folder, strategy={"name": "parameter-server"})
    # The worker computes 6 gradients, and asks for 8 tasks; each answer has two messages.
    clock.slow_down(trainer.model, "loss_and_grad", 2)
    clock.slow_down(Mailbox, "send", lambda _, to, tag, x: 0.25 * (tag == _GRADIENT))
    clock.slow_down(Mailbox, "wait", lambda _, requests, fault: 0.5 * ("did not answer" in fault))
    # The server waits for each question, and receives and applies each gradient.
    clock.slow_down(parameter_server, "poll", 4)
    clock.slow_down(Mailbox, "receive_bytes", 1)
    clock.slow_down(type(trainer.strategy.optimizer), "update", 0.75)
    summary = trainer.run()
    assert summary.wall_s == [12 + 1.5 + 8, 32 + 6 + 4.5][comm.rank]
    sums = {"compute": 12, "update": 4.5, "communicate": 1.5 + 6, "wait": 8 + 32}
    assert {kind: 2 * mean for kind, mean in summary.seconds.items() if mean} == sums


def test_asynchronous_gossip_counts_its_exchanges_but_not_its_updates(comm, clock, folder):
    trainer, waits = trainer_of(comm, folder, strategy={"name": "async-gossip"}), []
    clock.slow_down(trainer.strategy, "_adapt", 1)
    clock.slow_down(trainer.strategy, "_ask", 0.25)
    clock.slow_down(async_gossip, "wait_until", lambda *given: waits.append(given) or 4)
    trainer.run()
    counted = comm.traffic["pair_exchange"]
    assert counted.waiting == 4 * len(waits) > 0
    assert counted.seconds == counted.waiting + 6 * 0.25


def test_a_report_splits_the_mean_step_into_four_parts(comm, clock, monkeypatch):
    average = Averager(comm, density=0.1, warmup_steps=0)
    values = np.random.default_rng(comm.rank).standard_normal(5000, "f")
    average(values)
    # Rank 0 computes for 12 ms less, and waits for that long.
    waiting = 0.008 + 0.012 * (comm.rank == 0)
    before(average._method, "step", lambda: communicate(comm, clock, 0.004, waiting), monkeypatch)
    rare_work = partial(average._engine.recorder.leave_out, clock.slowed(int, [5] + 11 * [0]))
    before(average._method, "step", rare_work, monkeypatch)
    for milliseconds in 4 * (10, 12, 26):
        clock.sleep(milliseconds / 1000 + 0.012 * comm.rank)
        average(values)
    report = average.report()
    parts = report.computation, report.waiting, report.encoding, report.transfer
    assert parts == pytest.approx((0.022, 0.006, 0.004, 0.008))
    assert str(report).splitlines()[0] == (
        "step: 40 ms, the mean of 12: computation 55%, waiting 15%, encoding 10%, transfer 20%"
    )


def test_the_latency_in_a_report_is_the_median_barrier(comm, clock):
    clock.slow_down(comm, "barrier", [9, 0.5, 4, 0.25])  # the first one waits for slower ranks
    assert gathering._barrier_seconds(comm) == 0.5


def test_a_trace_has_the_microseconds_of_all_ranks_on_one_clock(comm, clock, folder, monkeypatch):
    monkeypatch.setenv("PAROPT_TRACE", str(folder / "trace.json"))
    for name in "_spans", "_writers":
        monkeypatch.setattr(timeline, name, {})
    clock.sleep(500 * comm.rank)
    average = Averager(comm)
    # Rank 0 computes for 2 s less, and waits for that long.
    clock.slow_down(average._method, "step", 0.25 + 2 * (comm.rank == 0))
    for seconds in 1, 4:
        clock.sleep(seconds + 2 * comm.rank)
        average(np.ones(3))
    average.report()
    events = json.loads((folder / "trace.json").read_text())["traceEvents"]
    own = [one for one in events if one["tid"] == comm.rank and one["ph"] == "X"]
    spans = [(one["name"], one["ts"], one["dur"]) for one in own if one["cat"] != "communicate"]
    assert (
        spans
        == [
            [("average", 0, 2.25e6), ("compute", 2.25e6, 4e6), ("average", 6.25e6, 2.25e6)],
            [("average", 2e6, 0.25e6), ("compute", 2.25e6, 6e6), ("average", 8.25e6, 0.25e6)],
        ][comm.rank]
    )


def test_the_offset_of_a_clock_is_from_the_middle_of_the_shortest_round_trip(comm, clock):
    if comm.rank == 0:
        clock.slow_down(clock_offsets, "_ask", 1)
        trips = itertools.chain([4, 0.5, 2], itertools.repeat(0))
        clock.slow_down(comm.transport, "complete", trips)
    else:
        clock.slow_down(clock_offsets, "_answer", 100)
    # The second round lasts from 6 to 6.5 s here, and is answered at 200 s there.
    assert clock_offsets.clock_offsets(comm, rounds=3).tolist() == [0, 6.25 - 200]


def test_the_traffic_has_the_start_of_a_request_and_the_wait_but_not_the_time_between(comm, clock):
    clock.slow_down(point_to_point, "_check_envelope", 0.25)
    clock.slow_down(point_to_point.Message, "complete", [2, 4])
    other = 1 - comm.rank
    for request in comm.isend(np.ones(3), other), comm.irecv(np.empty(3), other):
        clock.sleep(100)
        request.wait()
    times = [(comm.traffic[name].seconds, comm.traffic[name].waiting) for name in ("send", "recv")]
    assert times == [(2.25, 2), (4.25, 4)]


def test_the_traffic_has_the_seconds_of_an_emulated_link(world, monkeypatch):
    monkeypatch.setenv("PAROPT_LINK", "80kbit,100ms")
    clock = link_clock(monkeypatch)
    clock.sleep(1000)
    with Communicator(world) as comm:
        for entries in 1000, 4000:
            comm.allreduce(np.ones(entries, "f"), algorithm="ring")
            clock.sleep(50)
        comm.allgather_bytes(np.ones(3000, np.uint8))
        seconds = [comm.traffic[name].seconds for name in ("allreduce", "allgather_bytes")]
    bandwidth = 0.955 * 10_000  # of the payload
    # Each call has two latencies: the halves of the ring, or the lengths and the messages.
    assert seconds == pytest.approx([0.4 + 20_000 / bandwidth, 0.2 + 3000 / bandwidth], rel=0.01)
