"""Nested containers as a flat list of leaves."""

from collections import namedtuple

import pytest

from paropt_hpc.averaging.arrays.pytree import Parameters, structure_of
from paropt_hpc.errors import ConfigError

Pair = namedtuple("Pair", "first second")


def test_keys_are_sorted_and_containers_keep_their_types_and_orders():
    structure = structure_of(tree := {"w": [1, None], "b": Pair(2, 3)})
    assert structure.paths == ["['b'][0]", "['b'][1]", "['w'][0]", "['w'][1]"]
    assert structure.leaves(tree, "arrays") == [2, 3, 1, None]
    rebuilt = structure.rebuilt(tree, iter("abcd"))
    assert repr(rebuilt) == "{'w': ['c', 'd'], 'b': Pair(first='a', second='b')}"


def test_a_cyclic_or_very_deep_container_is_refused():
    cyclic, deep = {"w": [1]}, 1
    cyclic["w"] += [cyclic, cyclic]
    for _ in range(5000):
        deep = [deep]
    for tree in cyclic, deep:
        with pytest.raises(ConfigError, match=r"^arrays\[.{60,70} nested more than 64 .* itself"):
            structure_of(tree)


def test_another_tree_is_refused_by_its_path():
    with pytest.raises(ConfigError, match=r"out\['w'\] is a sequence of length 1, expected .* 2"):
        structure_of({"w": [1, 2]}).leaves({"w": [1]}, "out")


def test_a_frozen_parameter_may_be_left_out_until_it_is_required():
    structure = structure_of(Parameters(frozen=None, trained=1))
    assert structure.leaves({"trained": 1}, "arrays") == [None, 1]
    structure.require(structure.paths)
    with pytest.raises(ConfigError, match="expected a dict with the keys 'frozen', 'trained'"):
        structure.leaves({"trained": 1}, "arrays")
