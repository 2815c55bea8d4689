"""The split of a step and the recommendation, on planted durations."""

import numpy as np
import pytest

from paropt_hpc.averaging.report import Report
from paropt_hpc.averaging.report.advisor import steps_of
from paropt_hpc.averaging.report.diagnosis import (
    Graph,
    Load,
    amortized,
    find_straggler,
    replayed_waiting,
    split,
)
from paropt_hpc.averaging.report.recommendation import Measured, applied, recommend
from paropt_hpc.comm.network.cost_model import Shape

RANKS, STEPS = 6, 60
RING = Graph([[[(r - 1) % RANKS, (r + 1) % RANKS] for r in range(RANKS)]], np.c_[:RANKS].tolist())
HOSTS = Shape(4, 4, 1, 1, shares_memory=True)


def stays(work, transfers, graph):
    """Return the seconds from the end of each rank's work to the end of its exchange."""
    clocks, found = np.zeros(RANKS), []
    for own, transfer in zip(work, transfers, strict=True):
        arrived = clocks + own
        shifts = (-1, 0, 1) if graph else range(RANKS)
        clocks = np.max([np.roll(arrived, shift) for shift in shifts], axis=0) + transfer
        found.append(clocks - arrived)
    return np.array(found)


@pytest.mark.parametrize("graph", [None, RING])
@pytest.mark.parametrize(
    "case", ["computation", "encoding", "slow link", "unsteady link", "slow rank", "stalls"]
)
def test_planted_faults_are_found(case, graph):
    random = np.random.default_rng(0)
    computing = random.normal(1, 0.01, (STEPS, RANKS))
    encoding = np.full(RANKS, 1 if case == "encoding" else 0.05)
    transfers = {"slow link": [1, 1.1], "unsteady link": [0.3, 1.5]}.get(case, [0.001, 0.03])
    transfers = np.resize(transfers, STEPS)
    computing[:, 4] += 0.5 * (case == "slow rank")
    computing += 2 * (random.random(computing.shape) < 0.1) * (case == "stalls")
    inside = stays(computing + encoding, transfers, graph) + encoding
    found = split(computing, inside, encoding, graph)
    assert (found.diagnosis, found.slow_rank) == (case, 4 if case == "slow rank" else None)
    assert found.transfer == pytest.approx(transfers.mean())
    assert sum(found[:4]) == pytest.approx((computing + inside).mean())
    assert (found.variation is not None) == case.endswith("link")


@pytest.mark.parametrize(
    ("waiting", "encoding", "transfer", "diagnosis", "slow_rank"),
    [
        (0, 12, 17, "computation", None),
        (0, 12, 19, "slow link", None),
        (0, 19, 12, "encoding", None),
        (9, 2, 3, "computation", None),
        (11, 2, 15, "slow rank", 4),
        (20, 12, 25, "slow link", 4),
        (20, 25, 12, "encoding", 4),
        (26, 12, 25, "slow rank", 4),
    ],
)
def test_the_percentages_of_a_step_decide(waiting, encoding, transfer, diagnosis, slow_rank):
    computation = 100 - waiting - encoding - transfer
    computing = np.full((5, RANKS), computation - waiting / 5)
    computing[:, 4] = computation + waiting
    found = split(computing, 100 - computing, np.full(RANKS, encoding), None)
    assert found[:4] == pytest.approx((computation, waiting, encoding, transfer))
    assert (found.diagnosis, found.slow_rank) == (diagnosis, slow_rank)
    assert (found.variation is None) == (transfer < 10)


@pytest.mark.parametrize(("spread", "diagnosis"), [(0.29, "slow link"), (0.31, "unsteady link")])
def test_the_variation_is_the_deviation_over_the_mean(spread, diagnosis):
    inside = np.resize([4 - 4 * spread, 4 + 4 * spread], (RANKS, 6)).T
    found = split(np.ones((6, RANKS)), inside, np.zeros(RANKS), None)
    assert (found.variation, found.diagnosis) == (pytest.approx(spread), diagnosis)
    assert split(np.ones((4, RANKS)), inside[:4], np.zeros(RANKS), None).variation is None


def test_the_straggler_is_compared_by_step_with_the_median_of_the_others():
    assert find_straggler([50, 20, 18, 12, 4], [0, 10, 2, 4, 1]) == (2, 3)
    assert find_straggler([10, 13], [1, 1]) == (1, 1.3)
    assert find_straggler([10, 12.9], [1, 1]) is None
    assert find_straggler([0, 5], [1, 1]) is None
    assert find_straggler([3, 5], [0, 1]) is None
    assert find_straggler([0.25, 0.5], [1, 1]) == (1, 2)


def test_steps_with_more_calls_are_brought_to_the_mean_transfer():
    seconds = np.array([[1.0, 2], [9, 7], [3, 4], [9, 10]])
    assert amortized(seconds, np.array([0, 2, 0, 2])).tolist() == [[4, 5], [6, 4], [6, 7], [6, 7]]


def test_a_rank_waits_for_its_sources_of_each_step():
    graph = Graph([[[1], [], []], [[], [], [0]]], [[0], [1], [2]])
    work = np.array([[1.0, 7, 2], [4, 1, 6]])
    assert replayed_waiting(work, graph).tolist() == [6 / 3, 3 / 3]


@pytest.mark.parametrize(("other", "named"), [(1.9, 2), (2.1, None)])
def test_a_stalling_rank_is_named_if_it_has_four_fifths_of_the_stalls(other, named):
    computing = np.full((10, RANKS), 2.0)
    computing[3, 2] += 8
    computing[6, 4] += other
    found = split(computing, stays(computing, np.zeros(10), None), np.zeros(RANKS), None)
    assert (found.diagnosis, found.slow_rank) == ("stalls", named)


@pytest.mark.parametrize("cause", ["bytes", "collectives", "the link"])
def test_only_what_the_messages_do_not_explain_is_unsteady(cause):
    transfers = np.resize([1.0, 1, 1, 1, 1, 3], STEPS)
    transfers[7] = 9  # a hiccup
    planned = np.resize([1.0, 1, 1, 1, 1, 3], STEPS)
    load = Load(
        bytes=planned - 0.5 if cause == "bytes" else np.linspace(1, 2, STEPS),
        collectives=planned if cause == "collectives" else np.ones(STEPS),
    )
    computing = np.ones((STEPS, RANKS))
    found = split(computing, stays(computing, transfers, None), np.zeros(RANKS), None, load=load)
    assert found.diagnosis == ("unsteady link" if cause == "the link" else "slow link")


def test_no_part_is_negative_if_calls_only_encode():
    for computing, inside in np.random.default_rng(0).random((50, 2, 3, 1)):
        assert min(split(computing, inside, np.ones(1), None)[:4]) >= 0


def test_a_rank_that_alone_stalls_is_named():
    computing = np.ones((STEPS, RANKS))
    computing[::3, 2] = 9
    found = split(computing, stays(computing, np.zeros(STEPS), None), np.zeros(RANKS), None)
    assert (found.diagnosis, found.slow_rank) == ("stalls", 2)
    assert "validation, checkpoints" in str(Report({}, found.diagnosis))


def test_overlap_absorbs_short_stalls_but_not_those_inside_a_node():
    work = np.ones((8, RANKS))
    work[3, 0] = 1.6
    assert replayed_waiting(work, RING._replace(overlap=True)).sum() == 0
    nodes = Graph([[[1], [0]]], [[0, 1, 2], [3, 4, 5]], overlap=True)
    assert replayed_waiting(work, nodes).sum() == pytest.approx(2 * 0.6 / RANKS)


@pytest.mark.parametrize(
    ("options", "transfer", "link_bytes", "changed", "seconds"),
    [
        ({}, 0.02, 6e6, {}, 0.12),
        ({}, 0.15, 6e6, {"method": "quantized"}, 0.122),
        ({}, 5.0, 6e6, {"method": "quantized"}, 0.1 + 5.0 * 4.125 / 32),
        ({"density": 0.1}, 0.15, 1.5e6, {"density": None, "method": "topk"}, 0.19),
        ({"topology": "ring"}, 0.15, 8e6, {"bits": 4}, 0.122),
        ({"topology": "ring", "bits": 4}, 0.1, 1e6, {}, 0.2),
        ({"topology": "ring", "overlap": True}, 0.1, 8e6, {"bits": 4}, 0.102),
        ({"topology": "ring", "bits": 4, "overlap": True}, 0.5, 1e6, {}, 0.6),
    ],
)
def test_the_recommendation_on_a_link(options, transfer, link_bytes, changed, seconds):
    found = recommend(options, Measured(0.1, 0, transfer, link_bytes, 1e-5, 10**6, 4), HOSTS)
    assert found.changed == changed
    assert found.predicted_seconds == pytest.approx(seconds, rel=0.03)


@pytest.mark.parametrize(
    ("shape", "trade"), [((1000, 1000), "method='quantized', bits=0.5"), ((1000,), "method='topk'")]
)
def test_small_arrays_take_more_than_a_bit(shape, trade):
    shapes = (shape,) * (10**6 // np.prod(shape))
    found = recommend({}, Measured(0.1, 0, 5.0, 6e6, 1e-5, 10**6, 4, shapes=shapes), HOSTS)
    assert found.remark.split("a trade-off is ")[-1].startswith(f"Averager(comm, {trade})")


@pytest.mark.parametrize(
    ("options", "advised", "named"),
    [
        ({}, {"method": "quantized"}, ["a trade-off is Averager(comm, method='topk')"]),
        ({"method": "quantized", "bits": 8}, {"method": "quantized"}, ["method='topk'"]),
        ({"method": "topk", "density": 0.9}, {"method": "topk"}, []),
        ({"method": "gossip", "bits": 8}, {"method": "gossip", "bits": 4}, []),
        ({"topology": "ring"}, {"topology": "ring", "bits": 4}, ["method='gossip'"]),
    ],
)
def test_the_advice_names_methods(options, advised, named):
    found = recommend(options, Measured(0.1, 0, 2.0, 6e6, 1e-5, 10**6, 4), HOSTS)
    assert applied(options, found.changed) == advised
    assert [text for text in named if text not in found.remark] == []


@pytest.mark.parametrize("shape", [HOSTS, Shape(64, 16, 4, 1, shares_memory=True)])
@pytest.mark.parametrize(
    "options",
    [{}, {"bits": 8}, {"bits": 4}, {"bits": 1}, {"density": 0.1}, {"topology": "ring"}],
    ids=str,
)
def test_advice_is_safe(options, shape):
    for transfer in 0.01, 0.1, 1, 100:
        found = recommend(options, Measured(0.1, 0, transfer, 6e6, 1e-5, 10**6, 4), shape)
        advised = applied(options, found.changed)
        assert steps_of(advised, shape) <= max(1.05, steps_of(options, shape))
        assert options or advised in ({}, {"method": "quantized"})


@pytest.mark.parametrize("options", [{"bits": 4}, {"density": 0.04, "bits": 2}], ids=str)
def test_no_change_is_advised_that_runs_the_same_mean(options):
    node, now = Shape(4, 1, 4, 1, shares_memory=True), Measured(0.01, 0, 1, 0, 0, 10**6, 4)
    assert not recommend(options | {"hierarchical": True}, now, node).changed
    for shape in node, HOSTS:
        assert not recommend(options, now._replace(entries=4000), shape).changed


def test_compression_is_not_for_latency_or_for_one_node():
    assert not recommend({}, Measured(0.1, 0, 0.2, 6e4, 0.2, 10**4, 4), HOSTS).changed
    node, now = Shape(4, 1, 4, 1, shares_memory=True), Measured(0.01, 0.01, 0.01, 0, 0, 10**6, 4)
    assert not recommend({}, now, node).changed
    assert recommend({"bits": 4}, now, node).changed == {"bits": None}
