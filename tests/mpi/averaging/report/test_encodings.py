"""The report follows a method that changes its messages, and says how they are sent."""

import pickle

import numpy as np
import pytest
from mpi4py import MPI
from whole_step import PLAIN, step_of

from paropt_hpc import Averager
from paropt_hpc.averaging import call_times
from paropt_hpc.averaging.allreduce_step import AllreduceStep
from paropt_hpc.averaging.report import Report
from paropt_hpc.averaging.report.encodings import share_of
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.network import emulated_link
from paropt_hpc.exchange.reducer import Sending

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, gate=(3,))]

WORLD = MPI.COMM_WORLD


class Link:
    """Gives the steps of Averagers planted times: 1 s of computation, and 1 ms for each byte."""

    def __init__(self, comm):
        self.comm = comm
        self.now = 1000.0
        self.encoding = 0.0
        self.seconds_per_byte = 1e-3
        self.sent = []  # by the busiest rank, in each step
        self._random = np.random.default_rng(comm.rank)

    def averager(self, sizes=(20_000,), **options):
        """Return a function that takes a step with this share of nonzero entries, and `report`."""
        average = Averager(self.comm, **options)
        run = average._engine.run

        def timed(*arguments):
            before = self.comm.traffic.bytes_sent
            run(*arguments)
            self.sent.append(WORLD.allreduce(self.comm.traffic.bytes_sent - before, MPI.MAX))
            # On the real clock, the ranks have waited for each other.
            self.comm.traffic.reset()
            self.comm.traffic.record("swap", before + self.sent[-1], 0, 0)
            self.now += self.encoding + self.seconds_per_byte * self.sent[-1]
            emulated_link.delays.seconds += self.seconds_per_byte * self.sent[-1]

        def step(share=1.0):
            self.now += 1
            values = self._random.standard_normal(sum(sizes), np.float32)
            values[int(share * values.size) :] = 0
            step_of(average, arrays := np.split(values, np.cumsum(sizes)[:-1]), out=arrays)

        average._engine.run = timed
        return step, average.report

    def report(self, steps=12, **arguments):
        step, report = self.averager(**arguments)
        for _ in range(steps):
            step()
        return report()


@pytest.fixture
def link(monkeypatch):
    with Communicator(WORLD, node_size=1) as comm:
        made = Link(comm)
        monkeypatch.setattr(call_times, "perf_counter", lambda: made.now)
        yield made


TOP_K = {"method": "topk", "density": 0.1, "warmup_steps": 0}


@pytest.mark.parametrize("reporter", ["itself", "another Averager"])
def test_bytes_that_change_are_counted_and_are_no_unsteady_link(link, reporter):
    step, report = link.averager(**TOP_K)
    other, report_of_other = link.averager(sizes=[2])
    for share in [0.005] * 25 + [1] * 25:
        step(share)
        other()
    found = report() if reporter == "itself" else report_of_other()
    sent = np.reshape(link.sent, (-1, 2)).sum(axis=1)[-found.steps :]
    assert sent.std() > 0.5 * sent.mean()
    assert found.link_bytes == pytest.approx(sent.mean(), rel=0.02)
    assert found.diagnosis == "slow link"
    assert found.variation < 0.1


def test_a_link_that_changes_is_still_unsteady(link):
    step, report = link.averager(**TOP_K)
    for number in range(40):
        link.seconds_per_byte = 4e-3 if number % 2 else 1e-3
        step(0.005 if number < 20 else 1)
    assert report().diagnosis == "unsteady link"


def test_a_slower_form_counts_as_encoding(link):
    step, report = link.averager(method="quantized")
    link.seconds_per_byte = 1e-6
    for link.encoding in [9] * 11 + [1] * 30:
        step()
    found = report()
    assert found.diagnosis == "encoding"
    assert found.encoding == pytest.approx(3, abs=0.05)


@pytest.mark.parametrize(
    ("options", "entries", "form", "words"),
    [
        ({}, 5000, "dense", "uncompressed"),
        ({"method": "quantized"}, 300, "dense", "uncompressed"),
        ({"bits": 4}, 5000, "quantized", "quantized"),
        ({"bits": 1}, 5000, "low rank", "as a low-rank approximation plus Top-k"),
        (TOP_K, 5000, "topk", "by Top-k"),
        ({"topology": "ring"}, 5000, "dense", "uncompressed"),
        ({"method": "gossip"}, 300, "dense", "uncompressed"),
        (PLAIN, 5000, "changes", "delta-encoded"),
    ],
    ids=str,
)
def test_it_says_the_form_and_why(link, options, entries, form, words):
    found = link.report(3, sizes=[entries], **options)
    assert (found.form, bool(found.reason)) == (form, True)
    assert f"were sent {words}, because {found.reason}" in str(found).splitlines()[1]
    assert pickle.loads(pickle.dumps(found)) == found


@pytest.mark.parametrize("method", [None, "quantized", "topk"])
def test_no_method_is_offered_that_would_fall_back_to_the_dense_mean(link, method):
    found = link.report(sizes=[100] + [9] * 500, method=method)
    assert (found.form, found.diagnosis) == ("dense", "slow link")
    assert not method or ("save nothing" in found.reason and not found.changes)
    assert "the recommended form" not in found.remark
    assert "Averager(comm, method" not in str(found)


@pytest.mark.parametrize("needs_references", [False, True])
def test_a_loop_keeps_the_copies_that_it_needs(link, monkeypatch, needs_references):
    sending = Sending(
        "changes" if needs_references else "quantized", "it is planted", needs_references
    )
    monkeypatch.setattr(AllreduceStep, "sending", sending)
    found = link.report(method="quantized")
    assert "because it is planted" in str(found)
    assert ("a trade-off is" in found.remark) == (not needs_references)
    assert ("a trade-off is" in str(found)) == (not needs_references)
    assert found.options == {"method": "quantized"}


def test_the_share_of_a_method_is_what_it_sends_with_its_exact_arrays(link):
    arrays = [np.ones(1 << 14), *np.ones((20, 3))]
    average = Averager(link.comm)
    average(arrays)
    sent = ((1 << 14) + 20 * 128) * 4.125 / 8 + 60 * 8  # each short array also fills a block
    share = share_of(average._engine, {"method": "quantized"})
    assert share == pytest.approx(sent / (8 * (60 + (1 << 14))))


def test_a_report_of_an_earlier_release_prints():
    old = Report.__new__(Report)
    vars(old).update(options={}, diagnosis="unknown", step_seconds=1.0, predicted_seconds=1.0)
    assert (old.form, str(old).splitlines()[1]) == (None, "link: not used")
    assert pickle.loads(b"cparopt_hpc.averaging.report\nReport\n.") is Report
