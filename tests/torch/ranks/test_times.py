"""The times that compress_gradients and PeriodicSync report, for steps that take known times."""

import itertools
import threading
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from fake_clock import known_times
from few_bits_training import compressed, gradient, loss, network, sharded

from paropt_hpc.exchange import Dense
from paropt_hpc.torch import PeriodicSync, compress_gradients
from paropt_hpc.torch.comm_thread import CommThread
from paropt_hpc.torch.compression import auto_bits, ddp, hsdp
from paropt_hpc.torch.periodic_sync import report

pytestmark = [pytest.mark.ranks(2, only=True), pytest.mark.usefixtures("nodes")]


@pytest.fixture
def clock(monkeypatch):
    return known_times(monkeypatch, ddp, hsdp, report, auto_bits)


def slow_down_probes(clock, lane, codec, share):
    """At best the link has 2 ms and 5 MB/s, and the passes take 5 ms; a `share` of those here."""
    hiccups = itertools.chain([0.004, 0, 0.009], itertools.cycle([0.002, 0]))

    def swap(sent, incoming):
        nbytes = sent[0].size if sent[0].size > 1000 else 0
        return share * (0.002 + nbytes / 5e6 + next(hiccups))

    clock.slow_down(lane.peers, "swap", swap)
    clock.slow_down(codec, "encode", itertools.cycle([0.9, 0.004 * share, 0.02]))
    clock.slow_down(codec, "decode", 0.001 * share)


def test_auto_prints_the_link_and_the_steps_of_the_slowest_rank(clock, rank, said, monkeypatch):
    model, state = compressed("auto")
    lane, share = state.averager.lanes[0], (1 + rank) / 2
    codec, found = state.averager.quantizer.codecs[lane], []
    explain = auto_bits.explanation
    monkeypatch.setattr(
        auto_bits, "explanation", lambda *x, **k: found.extend(x) or explain(*x, **k)
    )
    clock.slow_down(lane, "average", 7)
    model.module[2].weight.register_hook(lambda _: clock.sleep(0.03 * share))
    # The first steps warm up. The median of the others is 0.17 s, which the hook makes 0.2 s.
    for step, seconds in enumerate([9, 9, 9, 0.9, 0.1, 0.17, 0.15, 0.5]):
        if step == 7:  # it ends the trial
            slow_down_probes(clock, lane, codec, share)
        clock.sleep(share * seconds)
        gradient(model, step)
    costs = found[0]
    assert (costs.compute, costs.window) == pytest.approx((0.2, 0.03))
    assert (costs.latency, costs.bandwidth) == pytest.approx((0.002, 5e6))
    assert costs.passes == pytest.approx(costs.parts * 0.005)
    (line,) = said("pin it")
    # Uncompressed gradients add two latencies, and the time for about 70 kB.
    assert line.endswith("At 40 Mbit/s a step takes about 218 ms, and computes for 200 ms")


def test_auto_reads_the_milliseconds_of_a_gpu_as_seconds(monkeypatch):
    stream = SimpleNamespace(milliseconds=40)

    class Event(SimpleNamespace):
        def record(self, stream):
            self.milliseconds = stream.milliseconds

        def synchronize(self):
            pass

        def elapsed_time(self, later):
            return later.milliseconds - self.milliseconds

    streams = SimpleNamespace(Event=Event, current_stream=lambda device: stream)
    monkeypatch.setattr(auto_bits.streams, "streams_of", lambda device: streams)
    on_gpu = auto_bits.Clock(torch.device("cuda"))
    began = on_gpu.mark()
    stream.milliseconds += 250
    assert on_gpu.between(began, on_gpu.mark()) == 0.25


def test_ddp_counts_the_wait_from_the_last_gradient_to_the_mean(clock, monkeypatch):
    model, state = compressed(4)
    lane, is_awaited, costs = state.averager.lanes[0], threading.Event(), []
    hurry = lane.hurry

    def cost(job):
        """The first job of a step lasts so long beyond the backward pass."""
        assert is_awaited.wait(60)
        return costs.pop() if costs else 0

    monkeypatch.setattr(lane, "hurry", lambda awaited: (is_awaited.set(), hurry(awaited)))
    clock.slow_down(lane, "average", cost)
    model.module[0].weight.register_hook(lambda _: clock.sleep(100))
    for step, seconds in enumerate([4, 0.5, 0.25]):
        is_awaited.clear()
        costs.append(seconds)
        clock.sleep(10)
        gradient(model, step)
    assert state.seconds_waited == 4.75


def test_fsdp2_counts_the_wait_for_each_module(clock, size, monkeypatch):
    model = sharded(size)
    state = compress_gradients(model, 32)
    all_reduce = clock.slowed(dist.all_reduce, [4, 0.5, 0.25, 1, 2, 0.125])
    monkeypatch.setattr(hsdp, "dist", SimpleNamespace(all_reduce=all_reduce))
    model[1].register_full_backward_hook(lambda *_: clock.sleep(100))
    for step in range(2):
        clock.sleep(10)
        loss(model, step).backward()
    assert state.seconds_waited == 7.875


def test_periodic_sync_prints_the_time_that_it_has_waited_for_the_link(clock):
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    sync, waits = PeriodicSync(model, optimizer, exchange=Dense), []

    def wait(*_):
        waits.append(0.25 * (1 + len(waits)))
        return waits[-1]

    clock.slow_down(CommThread, "wait", wait)
    for step in range(6):
        clock.sleep(100)
        gradient(model, step)
        optimizer.step()
        sync.step()
    sync.synchronize()
    assert len(waits) > 2
    assert f" and waited {sum(waits):.3g} s; " in str(sync.report())
