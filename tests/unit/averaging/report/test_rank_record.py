"""From the calls that ranks have recorded to the parts of a step, on nodes of unlike sizes."""

from collections import deque

import numpy as np
import pytest

from paropt_hpc.averaging.arrays.specs import ArraySpec
from paropt_hpc.averaging.report import rank_record, summary
from paropt_hpc.averaging.report.diagnosis import Split
from paropt_hpc.averaging.report.rank_record import Record, count_steps, record_of
from paropt_hpc.comm.network.cost_model import Shape
from paropt_hpc.comm.topology import make
from paropt_hpc.exchange.reducer import Sending

NODES = (0, 1), (2, 3, 4), (5,)
# The seconds before a call, in it and in other Averagers, and its end.
STEPS = (9, 9, 0, 100), (4, 1, 0.5, 105), (7, 2, 3, 114), (5, 3, 2, 122)
# The number of a call, its encoding, its bytes and its collectives.
SAMPLES = (11, 9, 9000, 9), (12, 0.1, 300, 1), (13, 0.2, 1200, 2), (14, 0.6, 600, 3)
DENSE_BYTES = 2 * 2 / 3 * 4 * 1500


class Stub:
    def __init__(self, **attributes):
        vars(self).update(attributes)


@pytest.fixture(autouse=True)
def _forms(monkeypatch):
    monkeypatch.setattr(rank_record, "sending_of", lambda engine: engine.method.sending)


def engine_of(form="quantized", topology=None, rank=0, algorithm="ring", **recorded):
    usual = {"steps": deque(STEPS), "samples": SAMPLES, "blocked": [], "calls": 14, "varies": True}
    comm = Stub(
        rank=rank,
        size=6,
        shape=Shape(6, 3, 3, 1, shares_memory=True),
        node_ranks=NODES[0],
        choice=Stub(choose=lambda _, nbytes: algorithm if nbytes == 6000 else None),
        transport=Stub(nodes=NODES, lane=Stub(native=Stub(has_skipped=lambda: True))),
    )
    given = Stub(topology=topology, overlap=None)
    return Stub(
        comm=comm,
        recorder=Stub(**usual | recorded),
        method=Stub(gossips=topology is not None, tracks=False, sending=Sending(form), given=given),
        packing=Stub(size=1500, dtype=np.dtype("f4")),
        is_on_gpu=False,
    )


def other_engine(**recorded):
    """Return an Averager with one call in the second of `STEPS`, and two in the third."""
    steps = [(0, 5, 0, 100), (0, 0.25, 0, 103), (0, 1, 0, 108), (0, 1.5, 0, 110), (0, 4, 0, 125)]
    samples = [(call, call / 100, 10 * call, 1) for call in range(1, 6)]
    return engine_of(**{"steps": deque(steps, 5), "samples": samples, "calls": 5} | recorded)


def test_the_calls_of_another_averager_go_to_the_steps_that_hold_them():
    idle = other_engine(steps=deque([(0, 1, 0, 50)]))
    found = record_of(engine_of(), {}, {idle: {}, other_engine(): {}}, 3)
    expected = Record(
        own_encoding=0.3,
        own_link_bytes=700,
        others=1,
        others_gossip=False,
        computing=[3.75, 4.5, 5],
        inside=[1, 2, 3],
        aside=[0.25, 0.5, 2],
        others_inside=[0.25, 2.5, 0],
        others_calls=[1, 2, 0],
        encoding=[0.13, 0.23, 0.63],
        link_bytes=[330, 1230, 630],
        collectives=[1, 2, 3],
    )
    for name, own, value in zip(Record._fields, found, expected, strict=True):
        assert own == pytest.approx(value), name


@pytest.mark.parametrize(
    ("recorded", "encoding", "nbytes"),
    [({"varies": False}, 0.2, 700), ({"calls": 40}, 0.6, 600), ({"samples": []}, 0, 0)],
)
def test_steps_without_samples_of_their_own_get_the_usual_figures(recorded, encoding, nbytes):
    found = record_of(engine_of(**recorded), {}, {}, 3)
    assert found.encoding == pytest.approx(3 * [encoding])
    assert found.link_bytes == pytest.approx(3 * [nbytes])
    assert not found.collectives.any()


@pytest.mark.parametrize(
    ("median", "aside"), [(0.5, [0.5, 3, 2]), (0.6, [1.1, 3.6, 2.6]), (3.75, [4, 6.75, 5])]
)
def test_the_collectives_of_the_user_count_from_a_tenth_of_the_computing(median, aside):
    engine = engine_of(blocked=[(11, 9), (12, 0.1), (13, median), (14, 6)])
    assert record_of(engine, {}, {}, 3).aside == pytest.approx(aside)


def test_a_report_begins_with_the_oldest_call_that_a_busier_averager_remembers():
    engine = engine_of(count_new=lambda: 4)
    assert count_steps(engine, {other_engine(): {}}) == 3
    assert count_steps(engine, {other_engine(steps=deque([(0, 1, 0, 106)], 1)): {}}) == 1
    assert count_steps(engine, {other_engine(steps=deque([(0, 1, 0, 106)], 2)): {}}) == 4


@pytest.mark.parametrize(
    ("arguments", "options", "nbytes"),
    [
        ({"form": "topk"}, {}, 700 * 2 / 5),
        ({"form": "topk"}, {"method": "topk"}, 700),
        ({"form": "dense", "algorithm": "hierarchical", "rank": 1}, {}, 700),
        ({"form": "dense"}, {}, DENSE_BYTES),
        ({"form": "dense", "rank": 1}, {}, 0),
        ({"topology": make("ring", 6)}, {}, 700),
        ({"topology": make("complete", 6), "algorithm": "hierarchical"}, {}, 700 * 9 / 5),
    ],
)
def test_only_the_bytes_that_leave_a_node_count(arguments, options, nbytes):
    assert record_of(engine_of(**arguments), options, {}, 3).own_link_bytes == pytest.approx(nbytes)


def test_an_exact_sum_encodes_by_the_share_of_the_bytes_that_it_skips():
    found = record_of(engine_of("dense"), {}, {}, 3)
    assert found.own_encoding == pytest.approx(0.3 * (1 - 2 * 700 / DENSE_BYTES))
    assert record_of(engine_of("dense", make("ring", 6)), {}, {}, 3).own_encoding == 0


def test_the_rows_of_the_ranks_become_the_last_axis():
    rows = np.arange(20) + np.c_[0, 100, 200].T
    found = Record.of_rows(rows, 2)
    assert found.own_link_bytes.tolist() == [1, 101, 201]
    assert found.inside.tolist() == [[6, 106, 206], [7, 107, 207]]


def test_the_busiest_node_is_found_for_each_step():
    sent = np.array([[1, 2, 3, 4, 5, 11], [8, 7, 1, 2, 3, 9]])
    assert summary._busiest(engine_of().comm, sent).tolist() == [12, 15]


@pytest.mark.parametrize(
    ("others", "encoding", "expected"),
    [(1, 0.5, [10 / 2, 0.5, 1.5]), (7, 0.5, [10 / 4, 0.5, 1.5]), (1, 2.5, [10 / 2, 2, 0])],
)
def test_an_averager_has_its_share_of_the_calls(others, encoding, expected):
    found = Stub(
        inside=np.array([[5, 1], [3, 4]]),
        others_inside=np.array([[7, 9], [8, 5]]),
        own_encoding=np.array([encoding - 0.25, encoding + 0.25]),
        others=np.array([0, others]),
    )
    parts = Split(6, 4, 3, 5, None, None, "")
    assert summary._own_part(found, parts) == pytest.approx(expected)


@pytest.mark.parametrize(("members", "nodes"), [(6, np.c_[:6].tolist()), (3, NODES)])
def test_the_graph_begins_with_the_first_step_of_the_report(members, nodes):
    topology = make("one-peer-exponential", members)
    engine = engine_of(topology=topology)
    engine.method.steps_taken = 12
    graph = summary._graph(engine, 5)
    assert (graph.nodes, graph.overlap, len(graph.sources)) == (nodes, False, topology.period)
    for step, sources in enumerate(graph.sources, 7):
        assert sources == [list(topology.neighbors(one, step).sources) for one in range(members)]


@pytest.mark.parametrize(
    ("nodes", "transfers", "diagnosis"),
    [(3, [31], "slow link"), (1, [31], "shared memory"), (1, [5, 40], "computation")],
)
def test_one_node_has_no_link_to_blame(nodes, transfers, diagnosis):
    engine = engine_of()
    engine.comm.shape = Shape(6, nodes, 6 // nodes, 1, shares_memory=True)
    found = Record(*np.zeros((4, 6)), *np.zeros((8, 6, 6)))
    found.computing[:] = 69
    found.inside[:] = np.resize(transfers, (6, 1))
    assert summary._split(engine, found).diagnosis == diagnosis


@pytest.mark.parametrize(
    ("name", "hierarchical", "by_nodes", "is_fixed"),
    [
        ("complete", None, 2 / 9, True),
        ("complete", True, 1, True),
        ("one-peer-exponential", True, 1, False),
    ],
)
def test_the_advice_knows_what_gossip_by_nodes_would_save(
    monkeypatch, name, hierarchical, by_nodes, is_fixed
):
    monkeypatch.setattr(summary, "sending_of", rank_record.sending_of)
    engine = engine_of(topology=make(name, 6))
    engine.method.given.hierarchical = hierarchical
    engine.specs = {"[0]": ArraySpec((30, 50), "float32"), "[1]": ArraySpec((0, 4), "float32")}
    options = {"topology": name, "hierarchical": hierarchical}
    now = summary._measured(engine, options, [2, 3, 4, 5, 6], 7)
    assert now[:11] == (2, 3, 4, 5, 6, 1500, 4, by_nodes, is_fixed, ((30, 50),), 0)
    assert now.exact_bytes == 7
