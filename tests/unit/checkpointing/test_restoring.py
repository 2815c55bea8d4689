"""Whatever a loop has made of its state, the same script resumes it."""

import enum
import pickle
import tempfile
from collections import Counter, OrderedDict, defaultdict, namedtuple
from contextlib import closing

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from paropt_hpc import Averager, Checkpointer
from paropt_hpc._stored.checkpointers import implied_containers
from paropt_hpc.averaging.arrays.pytree import structure_of
from paropt_hpc.checkpointing.deserialize import InPlace
from paropt_hpc.checkpointing.pytree import key_of, listed, parent_of, tree_of
from paropt_hpc.checkpointing.rank_files import FORMAT
from paropt_hpc.checkpointing.restoring import Builder, Plan
from paropt_hpc.checkpointing.serialize import Leaf
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError

Pair = namedtuple("Pair", "left right")
AWKWARD = st.text("a0.[]'\"\\#/\n(,)é", max_size=5)
KEYS = st.integers(-1, 2) | AWKWARD | st.none() | st.tuples(AWKWARD, st.integers(0, 1))
STATES = st.recursive(
    st.none() | st.integers() | AWKWARD | st.integers(0, 2).map(np.ones),
    lambda items: st.lists(items, max_size=3) | st.dictionaries(KEYS, items, max_size=3),
    max_leaves=6,
)


def resumed(start, end, again):
    with tempfile.TemporaryDirectory() as folder:
        with closing(Checkpointer(folder, Averager(SerialCommunicator()))) as checkpointer:
            checkpointer.restore([start])
            checkpointer.save([end])
        with closing(Checkpointer(folder, Averager(SerialCommunicator()))) as checkpointer:
            return checkpointer.restore([again])[0]


@given(STATES, STATES)
def test_any_start_takes_what_its_loop_has_made_of_it(start, end):
    np.testing.assert_equal(resumed(start, end, start), end)


@given(STATES)
def test_leaves_keep_the_names_of_version_1_which_imply_their_containers(state):
    tree = tree_of(state)
    names = [leaf.name for leaf in tree.leaves()]
    assert sorted(names) == sorted(structure_of(state, "state").paths)
    containers = implied_containers(names)
    for node in tree.walk():
        if filled := {key: one.name for key, one in node.children.items() if one.leaves()}:
            assert {key_of(one, node.name): one for one in containers[node.name].children} == filled


@given(st.text(max_size=12) | AWKWARD)
def test_any_name_has_a_place(text):
    containers = implied_containers([name := f"state[{text}"])
    assert [name] in [leaf.children for leaf in containers.values()]


def test_none_takes_containers_in_their_classes_without_pickle(monkeypatch):
    for name in "load", "loads":
        monkeypatch.delattr(pickle, name)
    local = namedtuple("Local", "x")(1)
    state = [Pair(1, ()), local, OrderedDict(b=1, a=2), Counter(a=2), defaultdict(list, a=[1])]
    found = resumed(None, state, None)
    assert repr(found) == repr(state)
    assert type(found[0]) is Pair


def test_none_takes_generators():
    def draw(generator, legacy, bits):
        return generator.random(), generator.spawn(1)[0].random(), legacy.randn(), bits.random_raw()

    draw(*(state := [np.random.default_rng(1), np.random.RandomState(2), np.random.Philox(3)]))
    state[0].spawn(2)
    assert draw(*resumed(None, state, None)) == draw(*state)


def test_a_key_that_cannot_be_rebuilt_is_named(caplog):
    first, second = enum.Enum("Phase", "first second")
    found = resumed({first: 0}, {first: 1, second: 2, np.int64(3): 3}, {first: 0})
    assert found == {first: 1, repr(second): 2, 3: 3}
    assert "text for keys: state[0];" in caplog.text


def test_keys_that_print_alike_stay_apart():
    kind = type("Key", (), {"__repr__": lambda _: "key"})
    first, second = kind(), kind()
    start, end = {first: [0], second: [0]}, {first: [1], second: [2]}
    assert resumed(start, end, start) == end


def test_a_list_of_numbers_is_a_model_if_its_run_has_kept_its_length():
    assert resumed([0, 0], [1, 2], []) == [1, 2]
    assert resumed(np.zeros(2), np.ones(2), np.empty(0)).tolist() == [1, 1]
    with pytest.raises(ConfigError, match="but restore got"):
        resumed([0, 0], [1, 2], [0, 0, 0])


@pytest.mark.parametrize(
    ("start", "end"),
    [([9], [9, 8, 7]), ([0, []], [5, []]), ([[], []], [[5], []]), ([{}, 0], [{}, 7]), ([], [])],
)
def test_version_1_has_neither_its_start_nor_its_empty_containers(start, end):
    index = {one.name: [None, *one.as_leaf()[:6]] for one in tree_of(end).leaves()}
    saved = {name: Leaf(*row[1:]) for name, row in FORMAT.read(index, "").items()}
    tree = tree_of(start)
    assert Plan(Builder(saved, tree), tree, tree.described(), False, InPlace()).make() == end


@pytest.mark.parametrize("other", [{"a": 0}, {"a": 0, "b": 0, "c": 0}, np.ones(2), 0])
def test_another_script_must_pass_the_same_keys(other):
    with pytest.raises(ConfigError, match="but restore got"):
        resumed({}, {"a": 1, "b": 2}, other)


@pytest.mark.parametrize("place", [0, 1])
def test_a_generator_in_two_places_stays_in_the_one_that_still_had_it(place):
    first, again = np.random.default_rng(1), np.random.default_rng(2)
    end = [np.random.default_rng(3)] * 2
    end[place] = first
    found = resumed([first, first], end, [again, again])
    assert found[place] is again
    assert [one.random() for one in found] == [one.random() for one in end]
    assert resumed([first, first], [first, first], [again, again]) == [again, again]


def test_a_message_lists_only_some_names():
    assert listed("hgfedcba") == "a, b, c, d, e, f, g, h"
    assert listed("abcdefghi") == "a, b, c, d, e, f, g, h and 1 more"
    assert listed("kjihgfedcba") == "a, b, c, d, e, f, g, h and 3 more"


def test_a_name_implies_its_parent_and_the_order_of_a_list():
    assert parent_of("state['a[0]'][3].bias") == "state['a[0]'][3]"
    containers = implied_containers(["state[2]", "state[0][1]", "state[1]"])
    assert containers["state"][:2] == ("list", '["state[0]", "state[1]", "state[2]"]')
    assert containers["state[0]"].kind == "dict"


def test_a_generator_spawns_only_the_children_that_it_lacks():
    saved, again = np.random.default_rng(1), np.random.default_rng(1)
    saved.spawn(5)
    again.spawn(2)
    assert resumed(saved, saved, again).spawn(1)[0].random() == saved.spawn(1)[0].random()


def test_a_copy_takes_the_class_of_the_given_object_with_its_shapes():
    class Layers(OrderedDict):
        pass

    def layers(width):
        made = Layers(w=np.ones(width))
        made.width = width
        return made

    start = [layers(2), layers(3), layers(4), None]
    found = resumed(start, [*start[:3], layers(3)], start)[3]
    assert (type(found), found.width) == (Layers, 3)


@pytest.mark.parametrize(
    ("start", "end"),
    [
        ([1], (2, 3)),
        ((1,), [2, 3]),
        ([], (2, 3)),
        ({0: 1}, [2]),
        ([1], {0: 2}),
        (Pair(1, 2), (3, 4, 5)),
        ({"a": 1, "b": 2}, {"c": 3, "b": 4}),
    ],
    ids=str,
)
def test_a_loop_may_replace_a_container_by_another(start, end):
    is_sequence = bool(start) and {type(start), type(end)} == {list, tuple}
    assert repr(resumed(start, end, start)) == repr(type(start)(end) if is_sequence else end)


def test_a_mismatch_names_the_value_and_both_shapes():
    saved = {"a": np.ones(2), "b": np.ones((3, 4)), "c": np.ones(5)}
    text = r"\['b'\], the checkpoint has shape \(3, 4\), but restore got shape \(6,\); .* than \S+$"
    with pytest.raises(ConfigError, match=text):
        resumed(saved, saved, saved | {"b": np.ones(6)})
