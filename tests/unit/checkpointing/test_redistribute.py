"""The result of `redistribute` in the containers of the given state."""

import re
from collections import namedtuple

import numpy as np
import pytest
from lone_checkpoints import restored, save_as_ranks

from paropt_hpc.errors import ConfigError

Triple = namedtuple("Triple", "a b c")


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    save_as_ranks(folder := tmp_path_factory.mktemp("saved"), [0, 0])
    return folder


@pytest.mark.parametrize(
    ("given", "result", "wanted"),
    [
        (Triple(0, 0, 0), {"c": 3, "a": 1, "b": 2}, Triple(1, 2, 3)),
        (Triple(0, [], 0), {"c": 3, "a": 1}, Triple(1, [], 3)),
        ({0: 0, 1: 0, 2: 0}, [5, 6], {0: 5, 1: 6}),
        ({"a": 0, "b": 0}, {"c": 3, "b": 2}, {"c": 3, "b": 2}),
        ((0,), [4, 5], (4, 5)),
        ([{}, None], [7, 8], [7, 8]),
        ([np.zeros(()), 0], [np.float32(2), np.float32(3)], [np.array(2, "f4"), np.float32(3)]),
    ],
)
def test_the_items_are_matched_by_their_keys(saved, given, result, wanted):
    assert repr(restored(saved, given, lambda _: result)) == repr(wanted)


@pytest.mark.parametrize(
    ("given", "result", "text"),
    [
        ([0, 0], {"a": 1}, "dict with ['a'], but restore got list of 2 items"),
        ({"a": 0, "b": 0}, [1, 2, 3], "list of 3 items, but restore got dict with ['a', 'b']"),
        ({"a": 0}, [], "list of 0 items, but restore got dict with ['a']"),
        (0.5, (1, 2), "tuple of 2 items, but restore got float"),
        ([0, 0, 0], 4, "int, but restore got list of 3 items"),
    ],
)
def test_a_result_that_does_not_fit_is_named(saved, given, result, text):
    text = f"for state[1], redistribute has returned {text}; "
    with pytest.raises(ConfigError, match=re.escape(text)):
        restored(saved, [0, given, 0], lambda _: [1, result, 2])
