"""How a single process compares and merges the states of several ranks."""

import random

import numpy as np
import pytest
from lone_checkpoints import restored, save_as_ranks

from paropt_hpc.checkpointing import per_rank_values, reshard_report
from paropt_hpc.checkpointing.merge_states import Merger
from paropt_hpc.checkpointing.pytree import tree_of
from paropt_hpc.checkpointing.serialize import described
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError


def merger_of(saved, new):
    leaves = [tree_of(state).described() for state in saved]
    return Merger(SerialCommunicator(), len(saved), leaves.__getitem__, tree_of(new).described())


def named(keys):
    return {f"state[{key!r}]" for key in keys}


def test_the_mean_counts_each_rank_also_if_some_are_equal(tmp_path):
    field = np.arange(70_000.0)  # longer than one block
    states = [[factor * field, np.full(2, factor * 1j), np.ones(1)] for factor in (1, 8, 8, 3, 8)]
    save_as_ranks(tmp_path, states)
    real, imaginary, _ = restored(tmp_path, [0 * field, np.zeros(2, complex), np.zeros(1)])
    np.testing.assert_allclose(real, 5.6 * field)
    np.testing.assert_allclose(imaginary, [5.6j, 5.6j])


@pytest.mark.parametrize("odd", range(3))
def test_one_saved_rank_is_enough_for_a_difference(odd):
    states = [{"equal": 1, "value": 2, "shape": np.ones(2)} for _ in range(3)]
    states[odd] |= {"value": 3, "shape": np.ones(3), "extra": 4}
    merger = merger_of(states, states[0])
    assert merger.ragged == {"state"} | named(["shape", "extra"])
    assert merger.further == named(["extra"] if odd else [])
    assert merger.differing | merger.further == merger.ragged | named(["value"])


def test_an_array_is_divided_if_its_total_stays_but_for_a_remainder():
    lengths = {"same": 5, "whole": 15, "two more": 17, "two fewer": 13, "three more": 18}
    new = {key: np.ones(length) for key, length in lengths.items()}
    merger = merger_of([dict.fromkeys(new, np.ones(5))] * 3, new)
    assert merger.reshaped == named(lengths.keys() - {"same"})
    assert merger.divided == named(["whole"])
    assert merger.nearly_divided == named(["whole", "two more", "two fewer"])


@pytest.mark.parametrize(
    "make", [np.arange, lambda length: [*range(length)]], ids=["array", "list"]
)
def test_equal_orders_are_shards_from_eight_items_on(make):
    saved = {"short": make(7), "long": make(8), "other": make(9)}
    new = {"short": make(21), "long": make(24), "other": make(40)}
    assert per_rank_values.shards(merger_of([saved] * 3, new), gossips=False) == named(["long"])


@pytest.mark.parametrize("gossips", [False, True])
def test_what_has_differed_and_has_a_new_size_belongs_to_a_rank(gossips):
    def state(rank, length):
        floats = {"rows": np.full(length, rank + 0.5), "model": np.ones(length)}
        floats["halo"] = np.full(length + 2, rank + 0.5)
        lists = {"batches": [np.full(2, rank + 0.5)] * length, "layers": [np.ones(2)] * length}
        lists["files"] = [f"part-{rank}"] * (length + 2)
        return floats | lists | {"counts": np.full(length + 2, rank), "fixed": np.full(2, rank)}

    merger = merger_of([state(rank, 2) for rank in range(3)], state(0, 6))
    own = ["rows", "files", "counts", *([] if gossips else ["halo", "batches"])]
    assert per_rank_values.own_names(merger, gossips) == named(own)


@pytest.mark.parametrize(
    ("first", "second", "is_one_value"),
    [
        ([0] * 8, [1] * 4 + [0] * 4, True),
        ([0] * 8, [1] * 3 + [0] * 5, False),
        ([0] * 7, [1] * 7, False),
        ([0, 1, 2], [0, 2, 1], True),
        ([0, 1, 2], [0, 1, 2], False),
        ([0, 1], [1, 0], False),
        ([0] * 7 + [np.ones(2)], [1] * 7 + [np.ones(2)], False),
        ((0, 1, 2), (0, 2, 1), False),
    ],
)
def test_a_list_is_an_order_if_it_is_permuted_or_mostly_differs(first, second, is_one_value):
    merger = merger_of([first, second], second)
    merger.varying = merger.differing  # as on ranks that begin like the saved ones
    assert per_rank_values.is_own_value(merger, tree_of(second)) == is_one_value


def test_the_states_of_generators_are_recognized():
    states = [random.Random(1).getstate(), np.random.RandomState(1).get_state()]
    states.append(np.random.PCG64(1).state)
    assert all(map(per_rank_values.is_generator_state, states))
    others = [(3, (1, 2), None), {"state": 1}, {"bit_generator": 1}, np.zeros(5056, "u1"), 7]
    assert not any(map(per_rank_values.is_generator_state, others))


def test_only_floats_are_not_discrete():
    discrete = [3, "a", None, np.int8(3), np.arange(2), np.random.default_rng(1)]
    others = [0.5, 1j, np.float32(3), np.ones(2), np.ones(2, complex)]
    assert all(described(one, "").is_discrete for one in discrete)
    assert not any(described(one, "").is_discrete for one in others)


def test_only_a_long_list_of_numbers_is_named_as_a_whole():
    def state(rank):
        lists = {"eight": [0] * 7 + [rank], "nine": [0] * 8 + [rank], "equal": [0] * 9}
        lists["arrays"] = [0] * 8 + [np.full(2, rank)]
        return lists | {"table": dict(enumerate(lists["nine"])), "ragged": [0] * (rank + 1)}

    merger = merger_of([state(0), state(1)], state(0))
    items = ["state['eight'][7]", "state['arrays'][8]", "state['table'][8]"]
    assert set(reshard_report.differing_values(merger, ())) == {*items, *named(["nine", "ragged"])}


@pytest.mark.parametrize("fate", ["reset", "averaged", "taken", "repeated"])
def test_any_change_counts_and_matters_to_a_reader_unless_it_is_a_generators(fate):
    leaves = tree_of([np.random.default_rng(1), np.ones(2)]).described()
    generator, array = (
        reshard_report.ReshardReport(**{fate: {name}}) for name in ("state[0]", "state[1]")
    )
    assert generator
    assert not generator.matters_to_reader(leaves)
    assert array.matters_to_reader(leaves)


def test_the_warning_has_each_value_under_its_fate(tmp_path, caplog):
    def state(rank):
        values = {"shard": np.arange(rank + 1), "w": np.full(2, 1.0 * rank), "loss": rank + 0.5}
        return values | {"equal": np.full(1, 3.0 * (rank < 8))}

    save_as_ranks(tmp_path, [state(0), state(1), state(5)])
    found = restored(tmp_path, state(8))
    np.testing.assert_equal(found, {"shard": range(9), "w": [2, 2], "loss": 0.5, "equal": [3]})
    assert caplog.messages[-1].splitlines()[:4] == [
        "paropt: some values do not return as 3 rank(s) have saved them:",
        "  these belonged to single ranks, and keep their new values: state['shard']",
        "  these differed, and now all ranks have their mean: state['w']",
        "  these differed, and each rank has the value of one saved rank: state['loss']",
    ]
    with pytest.raises(ConfigError, match=r"the state of its 3 rank\(s\), pass redistribute"):
        restored(tmp_path, state(8) | {"equal": np.ones(2)})
