"""The latency-bandwidth model and the table that replaces it."""

import json
import math
from itertools import groupby
from types import SimpleNamespace

import numpy as np
import pytest

from paropt_hpc.comm import tune_allreduce
from paropt_hpc.comm.network.cost_model import (
    Choice,
    CostModel,
    Link,
    Shape,
    Table,
    stored_table,
    table_path,
)
from paropt_hpc.errors import ConfigError
from paropt_hpc.experiments.advisor import Machine

pytestmark = pytest.mark.launching


def shape(nodes, node_size=1, shares_memory=False):
    return Shape(nodes * node_size, nodes, node_size, 1, shares_memory)


MODEL = CostModel(link_latency=1e-5, link_bandwidth=1e9)


@pytest.mark.parametrize(
    ("ranks", "algorithm", "nbytes", "seconds"),
    [
        (4, "ring", 0, 6e-5),  # 2 (P-1) messages
        (4, "ring", 10**9, 6e-5 + 1.5),  # 2 (P-1)/P n
        (4, "recursive_doubling", 0, 2e-5),  # log2 P messages
        (4, "recursive_doubling", 10**9, 2e-5 + 2),
        (6, "recursive_doubling", 0, 4e-5),  # two steps among four, two messages of the pairs
        (4, "halving_doubling", 10**9, 4e-5 + 1.5),  # the ring's bytes in 2 log2 P messages
        (6, "halving_doubling", 0, 6e-5),
        (6, "halving_doubling", 10**9, 6e-5 + 3.5),  # the pairs send whole vectors
        (2, "ring", 10**9, 2e-5 + 1),
        (2, "recursive_doubling", 10**9, 1e-5 + 1),
    ],
)
def test_formulas(ranks, algorithm, nbytes, seconds):
    assert MODEL.seconds(algorithm, nbytes, shape(ranks)) == pytest.approx(seconds)


def test_between_nodes_of_several_ranks():
    # Two nodes of four: messages of 1 us and 1e10 bytes/s inside, of 10 us and 1e9 between.
    model = CostModel(link_latency=1e-5, link_bandwidth=1e9, node_latency=1e-6, node_bandwidth=1e10)
    here = shape(2, 4)
    # Two of eight links are between nodes; the ring leaves each node once.
    assert model.seconds("ring", 0, here) == pytest.approx(14 * 3.25e-6)
    assert model.seconds("ring", 10**9, here) == pytest.approx(14 * 3.25e-6 + 1.75)
    # Two steps inside, one between, in which four ranks share the link.
    assert model.seconds("recursive_doubling", 0, here) == pytest.approx(1.2e-5)
    assert model.seconds("recursive_doubling", 10**9, here) == pytest.approx(1.2e-5 + 0.2 + 4)


@pytest.mark.parametrize("here", [shape(4), shape(1, 4), shape(2, 4), shape(3, 2), shape(1, 3)])
def test_a_link_is_recovered_from_predicted_times(here):
    link = Link(3e-5, 2e8)
    model = CostModel(node_bandwidth=1e10).measured(link, here)
    found = {
        n: {name: model.seconds(name, n, here) for name in ("ring", "recursive_doubling")}
        for n in (4, 4**13)
    }
    fitted = tune_allreduce._fitted(found, here)
    assert fitted.latency == pytest.approx(link.latency, rel=0.01)
    assert fitted.bandwidth == pytest.approx(link.bandwidth, rel=0.01)


def test_medium_vectors_are_halved_and_long_ones_use_the_ring():
    expected = ["recursive_doubling", "halving_doubling", "ring"]
    choices = [MODEL.choose(2**power, shape(16)) for power in range(32)]
    assert [name for name, _ in groupby(choices)] == expected
    plan = Choice(shape(16, shares_memory=True)).plan
    assert [name for name, _ in groupby(one.algorithm for one in plan)] == expected


def test_the_ranks_of_a_node_share_its_memory_bandwidth():
    model = CostModel(memory_latency=0, flag_seconds=0, memory_bandwidth=1e10)
    assert model.seconds("shared", 10**9, shape(1, 2, True)) == pytest.approx(4 / 10)
    assert model.seconds("shared", 10**9, shape(1, 100, True)) == pytest.approx(5.96 / 4)


def test_a_small_node_pays_the_latencies_of_a_ring_once():
    latencies = CostModel(link_latency=1e3)
    choice = Choice(Shape(18, 3, 8, 1, shares_memory=True), smallest=2)
    assert choice.seconds("hierarchical", 10**8, latencies) == pytest.approx(4e3, rel=1e-3)
    assert max(one.stripes for one in choice.plan if one.between != "ring") <= 2


@pytest.mark.parametrize("nodes", [3, 16, 100, 1024])
@pytest.mark.parametrize("link", [(5e-5, 1.25e8), (1e-5, 1.25e9), (2e-6, 12.5e9)])
def test_the_untuned_plan_suits_slow_and_fast_networks(nodes, link):
    model, here = CostModel(*link, memory_bandwidth=3e10, nominal=True), shape(nodes)
    choice = Choice(here)
    for nbytes in (one.limit + more for one in choice.plan for more in (0, 1)):
        seconds = {name: model.seconds(name, nbytes, here) for name in here.algorithms()}
        assert seconds[choice.choose("auto", nbytes)] <= 1.25 * min(seconds.values())


@pytest.mark.parametrize("nodes", [2, 3, 16])
@pytest.mark.parametrize(("largest", "smallest"), [(2, 1), (8, 8), (48, 7), (128, 128)])
def test_plans_are_short_and_use_all_ranks_for_long_vectors(nodes, largest, smallest):
    here = Shape((nodes - 1) * largest + smallest, nodes, largest, 1, shares_memory=True)
    plan = Choice(here, smallest=smallest).plan
    assert len(plan) <= 10
    long = {(one.algorithm, one.narrow, one.stripes) for one in plan if one.limit > 2**23}
    assert long == {("hierarchical", "hierarchical_narrow", largest)}


def test_the_advisor_predicts_the_untuned_plan():
    costs = CostModel(link_latency=1e-3, link_bandwidth=1e9)
    # It takes the ring between 12 nodes, although this network has too much latency for that.
    seconds = Machine(shape(12, 8, True), costs).allreduce(10**6)
    assert seconds == pytest.approx(costs.seconds("ring", 10**6, shape(12)), rel=0.01)


def test_tuning_2048_ranks_on_ethernet_takes_minutes(monkeypatch):
    here, model, spent = shape(16, 128, True), CostModel(5e-5, 1.25e8, nominal=True), []

    def calls(comm, nbytes, names, turns):
        seconds = np.array([[Choice(here).seconds(name, nbytes, model)] * turns for name in names])
        spent.append(seconds.sum())
        return seconds

    monkeypatch.setattr(tune_allreduce, "_calls", calls)
    reported = {}
    table = tune_allreduce.measure(SimpleNamespace(shape=here), report=reported.__setitem__)
    assert sum(spent) < 120  # of the model's seconds; all calls would take hours
    assert table.choose(4**13, here) == "hierarchical"
    assert reported[4**13]["recursive_doubling"] == math.inf


def test_one_node_reduces_in_shared_memory():
    for nbytes in (8, 10**4, 10**6, 10**9):
        assert CostModel().choose(nbytes, shape(1, 4, shares_memory=True)) == "shared"
        assert CostModel().choose(nbytes, shape(1, 4)) != "shared"


def test_nodes_of_many_ranks_send_through_their_leaders():
    # In recursive doubling, each of sixteen ranks sends the whole vector over the link of its node.
    for nbytes in (10**5, 10**8):
        assert CostModel().choose(nbytes, shape(8, 16, shares_memory=True)) == "hierarchical"


def test_algorithm_must_be_modelled():
    with pytest.raises(ValueError, match="got 'mpi'"):
        MODEL.seconds("mpi", 8, shape(2))


def test_table_chooses_by_size_and_only_for_its_shape(tmp_path):
    table = Table({"4 x 1 x 1": [(100, "shared"), (1000, "mpi"), (5000, "ring")]})
    path = tmp_path / "table.json"
    path.write_text(table.to_json())
    assert Table.load(path) == table
    here = shape(1, 4, shares_memory=True)
    chosen = [table.choose(n, here) for n in (0, 100, 101, 1000, 5000, 10**9)]
    assert chosen == ["shared", "shared", "mpi", "mpi", "ring", "ring"]
    assert table.choose(8, shape(1, 3, shares_memory=True)) is None
    # Measurements with shared memory do not hold without it.
    assert table.choose(8, shape(1, 4)) is None


def test_a_measured_link_is_saved_and_used(tmp_path):
    table = Table({"4 x 4 x 1": [(1, "ring")]}, {"4 x 4 x 1": Link(1e-3, 1e6)})
    (tmp_path / "table.json").write_text(table.to_json())
    link = Table.load(tmp_path / "table.json").link(shape(4))
    assert link == Link(1e-3, 1e6)
    assert Table({}).link(shape(4)) is None
    for here in (shape(4), shape(1, 4), shape(2, 2)):
        assert CostModel().measured(link, here).link(here) == link
    assert CostModel().measured(link, shape(4)).seconds("ring", 10**6, shape(4)) == (
        pytest.approx(6e-3 + 1.5)
    )


def test_merging_keeps_the_other_shapes():
    old = Table({"2 x 1 x 1": [(1, "ring")], "4 x 1 x 1": [(1, "ring")]})
    new = Table({"4 x 1 x 1": [(1, "shared")]})
    assert old.merged(new).choices == {"2 x 1 x 1": [(1, "ring")], "4 x 1 x 1": [(1, "shared")]}


@pytest.mark.parametrize(
    "content",
    [
        "not json",
        "[]",
        "{}",
        json.dumps({"version": 2, "choices": {}}),
        json.dumps({"version": 1, "choices": {"2 x 1 x 1": [[8, "tree"]]}}),
        json.dumps({"version": 1, "choices": {"2 x 1 x 1": [8]}}),
    ],
)
def test_a_bad_table_is_named(tmp_path, content):
    path = tmp_path / "table.json"
    path.write_text(content)
    with pytest.raises(ConfigError, match=r"table\.json is not a table of collectives .*tune-comm"):
        Table.load(path)


def test_path_of_the_table(monkeypatch, tmp_path):
    monkeypatch.delenv("PAROPT_TUNING", raising=False)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    assert table_path() == tmp_path / "paropt-hpc" / "collectives.json"
    monkeypatch.setenv("PAROPT_TUNING", str(tmp_path / "mine.json"))
    assert table_path() == tmp_path / "mine.json"


ALONE = Shape(1, 1, 1, 1, shares_memory=False)
NODE = Shape(4, 1, 4, 1, shares_memory=True)
NODES = Shape(8, 2, 4, 1, shares_memory=True)
APART = Shape(4, 1, 4, 1, shares_memory=False)


@pytest.mark.parametrize(
    ("shape", "native", "algorithm", "text"),
    [
        (NODE, False, "shared", "needs the native module"),
        (NODE, False, "recursive_doubling", "needs the native module"),
        (APART, True, "hierarchical", "needs shared memory"),
        (NODES, True, "shared", "works inside one node"),
    ],
)
def test_unavailable_algorithms_are_refused_with_a_remedy(shape, native, algorithm, text):
    with pytest.raises(ConfigError, match=rf"'{algorithm}' {text}.*; use '|works inside"):
        Choice(shape, native=native).choose(algorithm, 8)


@pytest.mark.parametrize("shape", [ALONE, NODE])
def test_an_unknown_algorithm_is_refused_on_any_number_of_ranks(shape):
    with pytest.raises(ValueError, match=r"must be one of auto, .*, got 'tree'"):
        Choice(shape).choose("tree", 8)


def test_auto_uses_the_table_or_else_the_model():
    table = Table({"4 x 1 x 1": [(100, "mpi"), (10**9, "recursive_doubling")]})
    here = Choice(NODE, table)
    assert [here.choose("auto", n) for n in (8, 1000)] == ["mpi", "recursive_doubling"]
    assert Choice(NODE).choose("auto", 8) == "shared"
    assert Choice(NODES, table).choose("auto", 10**8) == "hierarchical"  # not measured
    assert Choice(NODE, table, native=False).choose("auto", 8) == "ring"


def test_ours_is_never_the_algorithm_of_the_mpi_library():
    table = Table({"4 x 1 x 1": [(10**9, "mpi")]})
    assert Choice(NODE, table).ours(8) == "shared"


def test_predictions_use_the_measured_link():
    link = Link(1e-3, 1e6)
    table = Table({}, {"4 x 1 x 1": link})
    found, seconds = Choice(APART, table).predicted(10**6)
    assert found == link
    assert seconds > 1  # a second per megabyte
    # Without a measurement, the network between nodes is assumed to be slow.
    nodes = Shape(4, 4, 1, 1, shares_memory=False)
    assert Choice(nodes).predicted(10**6)[0].bandwidth == 1.25e8


def test_16_bit_floats_take_a_ring_between_nodes():
    nodes = shape(16, 4, shares_memory=True)
    ring = 2 * 15 * 1e-5
    assert (
        MODEL.seconds("hierarchical", 8, nodes)
        < ring
        <= MODEL.seconds("hierarchical_narrow", 8, nodes)
    )


def test_a_home_that_is_missing_or_unreadable_has_no_table(monkeypatch, tmp_path):
    def no_home():
        raise RuntimeError("Could not determine home directory.")

    for name in "PAROPT_TUNING", "XDG_CACHE_HOME":
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(tmp_path / (300 * "x")))  # not even root can look into it
    assert stored_table() is None
    monkeypatch.setattr("pathlib.Path.home", no_home)
    assert stored_table() is None
