"""The seconds that gossip and quantized means add to the traffic, for calls of known times."""

from dataclasses import replace

import numpy as np
import pytest
from fake_clock import known_times, link_clock

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.core import collective_base
from paropt_hpc.comm.network import traffic
from paropt_hpc.comm.transfers import point_to_point
from paropt_hpc.comm.transfers.point_to_point import Message
from paropt_hpc.exchange.quantized import native_step as native
from paropt_hpc.exchange.quantized import pipeline
from paropt_hpc.gossip import native_step
from paropt_hpc.gossip.tracked import monitor
from paropt_hpc.kernels.few_bits import ROW

pytestmark = pytest.mark.ranks(2, only=True)


@pytest.fixture
def clock(monkeypatch):
    modules = monitor, native_step, pipeline, point_to_point, traffic, collective_base
    return known_times(monkeypatch, *modules)


class Endpoint:
    """The native endpoint without its real clock; a test says how long it has `waited`."""

    def __init__(self, comm, monkeypatch):
        if not native.is_available(comm, None):
            pytest.skip("needs the native modules")
        self.waited = 70.0
        self._real = comm.transport.endpoint
        monkeypatch.setattr(comm.transport, "endpoint", self)

    def __getattr__(self, name):
        return getattr(self._real, name)

    def usage(self):
        return *self._real.usage()[:2], self.waited

    def take_traffic(self):
        counted = self._real.take_traffic() or ()
        return [(*volume, 0.0, 0.0, calls) for *volume, _, _, calls in counted]


def times(comm, operation):
    return comm.traffic[operation].seconds, comm.traffic[operation].waiting


def test_a_sum_of_leaders_waits_in_all_its_rounds(comm, clock):
    heard = []
    comm.listen(lambda *call: heard.append(call))
    clock.slow_down(Message, "complete", [0.25, 2, 0.5, 1, 8, 4])
    for _ in range(2):
        monitor.leader_sum(comm, [0, 1], np.ones(3))
        clock.sleep(100)
    assert heard == [("allreduce", 1000, 2.75), ("allreduce", 1102.75, 13)]
    assert times(comm, "allreduce") == (15.75, 15.75)


def test_a_native_step_of_gossip_has_its_seconds_and_its_own_wait(comm, clock, monkeypatch):
    average, values, heard = Averager(comm, topology="ring"), np.ones(5000, "f"), []
    average(values, out=values)
    endpoint, entries, waits = Endpoint(comm, monkeypatch), comm.transport.entries, [0.5, 3]

    def gossip(*arguments):
        endpoint.waited += waits.pop(0)
        return entries.gossip(*arguments)

    slow = replace(entries, gossip=clock.slowed(gossip, [2, 7]))
    monkeypatch.setattr(comm.transport, "entries", slow)
    comm.traffic.reset()
    comm.listen(lambda *call: heard.append(call))  # without a listener the native clock measures
    for _ in range(2):
        average(values, out=values)
        clock.sleep(100)
    steps = [call[1:] for call in heard if call[0] == "neighbor_exchange"]
    assert steps == [(1000, 2), (1102, 7)]
    assert times(comm, "neighbor_exchange") == (9, 3.5)


def test_a_native_quantized_step_has_the_seconds_of_an_emulated_link(world, monkeypatch):
    monkeypatch.setenv("PAROPT_LINK", "80kbit,100ms")
    clock = link_clock(monkeypatch)
    clock.sleep(1000)
    monkeypatch.setattr(native, "time", clock)
    with Communicator(world) as comm:
        Endpoint(comm, monkeypatch)
        for entries in 8192, 32_768:
            average = Averager(comm, method="quantized", bits=4)
            average(values := np.ones(entries, "f"))
            comm.traffic.reset()
            for _ in range(2):
                clock.sleep(50)
                average(values)
            sent = comm.traffic["swap"].bytes_sent
            assert entries <= sent < 1.2 * entries
            # Two ranks swap once in a step, and the payload has 95.5% of the bandwidth.
            assert times(comm, "swap") == pytest.approx((2 * 0.1 + sent / 9550, 0))


def test_segments_count_their_polls_and_waits_but_not_their_passes(world, clock, monkeypatch):
    run = pipeline.Pipeline.run
    monkeypatch.setattr(pipeline, "_MIN_ROWS", 32)
    with Communicator(world, node_size=1) as comm:
        average = Averager(comm, method="quantized", bits=4)
        average(values := np.ones(3 * 32 * ROW, "f"))
        comm.traffic.reset()
        monkeypatch.setattr(
            pipeline.Pipeline,
            "run",
            lambda own, *given: run(own, *(clock.slowed(one, 100) for one in given[:3]), given[3]),
        )
        clock.slow_down(Message, "Test", [0.25, 0.5, 1])
        clock.slow_down(Message, "complete", [8, 2, 4])
        average(values)
        assert times(comm, "swap") == (15.75, 15.75)
