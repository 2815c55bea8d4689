"""What a single process makes of the states of several ranks."""

import ast
import random
from collections import Counter, namedtuple

import ml_dtypes
import numpy as np
import pytest
from lone_checkpoints import restored, save_as_ranks

from paropt_hpc.checkpointing.pytree import tree_of
from paropt_hpc.checkpointing.reshard_rules import overlaps
from paropt_hpc.checkpointing.serialize import is_generator
from paropt_hpc.errors import ConfigError

Tally = namedtuple("Tally", "hits w")


def resumed(folder, value, rule, start=None):
    save_as_ranks(folder, [{"x": value(rank), "w": np.ones(2)} for rank in range(3)])
    return restored(folder, {"x": start, "w": np.zeros(2)}, {"x": rule})["x"]


def test_the_mean_counts_each_rank_also_if_some_are_equal(tmp_path):
    field = np.arange(70_000.0)  # longer than one block
    states = [[factor * field, np.full(2, factor * 1j), np.ones(1)] for factor in (1, 8, 8, 3, 8)]
    save_as_ranks(tmp_path, states)
    start = [0 * field, np.zeros(2, complex), np.zeros(1)]
    real, imaginary, _ = restored(tmp_path, start, {"state": "mean"})
    np.testing.assert_allclose(real, 5.6 * field)
    np.testing.assert_allclose(imaginary, [5.6j, 5.6j])


@pytest.mark.parametrize(
    ("value", "rule", "wanted"),
    [
        (lambda r: 5, "sum", 15),
        (lambda r: (1 << 70) + r, "sum", (3 << 70) + 3),
        (lambda r: r and r / 2, "sum", 1.5),
        (lambda r: np.float32(r), "sum", np.float32(3)),
        (lambda r: np.full(2, (1 << 60) + r), "sum", np.full(2, (3 << 60) + 3)),
        (lambda r: np.full(2, r, ml_dtypes.bfloat16), "sum", np.full(2, 3, ml_dtypes.bfloat16)),
        (
            lambda r: np.array([[r, 1], [0, 0]], order="FC"[r % 2]),
            "sum",
            np.array([[3, 3], [0, 0]]),
        ),
        (lambda r: {"n": [r, 1], "unit": "m"}, "sum", {"n": [3, 3], "unit": "m"}),
        (lambda r: Counter(["a", r]), "sum", {"a": 3, 0: 1, 1: 1, 2: 1}),
        (
            lambda r: [r, 7, np.float32(r), np.full(1, r)],
            "mean",
            [1.0, 7, np.float32(1), np.ones(1)],
        ),
        (lambda r: [r] * (r + 1), "first", [0]),
        (lambda r: f"part {r}", "own", "part 0"),
        (lambda r: r, "reset", None),
        (lambda r: [r] * r, "concatenate", [1, 2, 2]),
        (lambda r: np.full(r, r), "concatenate", np.array([1, 2, 2])),
        (lambda r: (np.full((1, r), r), 4), ("concatenate", -1), (np.array([[1, 2, 2]]), 4)),
    ],
)
def test_each_rule_has_its_result(tmp_path, value, rule, wanted):
    assert repr(resumed(tmp_path, value, rule)) == repr(wanted)


def test_a_joined_array_keeps_its_order_in_memory(tmp_path):
    found = resumed(tmp_path, lambda r: np.full((2, 3), r, order="F"), "concatenate")
    assert (found.flags.fnc, found[:, 0].tolist()) == (True, [0, 0, 1, 1, 2, 2])


@pytest.mark.parametrize(
    ("value", "rule", "text"),
    [
        (lambda r: r, "add", r"has 'x': 'add'; give .* one of \"sum\""),
        (lambda r: r, ("sum", 1), "one of"),
        (lambda r: str(r), "sum", "needs numbers of one shape"),
        (lambda r: np.full(2, r > 0), "sum", "needs numbers"),
        (lambda r: np.ones(r + 1), "mean", "needs numbers of one shape"),
        (lambda r: None if r else 1.0, "mean", "is no number on some saved rank"),
        (lambda r: {r: "a"}, "sum", "needs numbers, got 'a'"),
        (lambda r: np.full(2, 100 + r, np.uint8), "sum", "too large for uint8"),
        (lambda r: np.full(2, 3e4, np.float16), "sum", "too large for float16"),
        (lambda r: r, "concatenate", "needs lists, or arrays"),
        (lambda r: np.ones(2), ("concatenate", 1), "arrays with that axis"),
        (lambda r: np.ones((2, r + 1)), "concatenate", "cannot be joined along axis 0"),
    ],
)
def test_a_rule_that_does_not_fit_is_refused(tmp_path, value, rule, text):
    with pytest.raises(ConfigError, match=text):
        resumed(tmp_path, value, rule)


def test_a_name_is_a_key_a_field_or_a_path_and_the_innermost_counts(tmp_path):
    save_as_ranks(tmp_path, [Tally(rank, {"a": 1.0 * rank, "b": rank}) for rank in range(4)])
    start = Tally(0, {"a": 0, "b": 0})
    for name in "hits", 0, "state[0]":
        rules = {"state": "mean", name: "sum", "state[1]['b']": "first"}
        assert restored(tmp_path, start, rules) == Tally(6, {"a": 1.5, "b": 0})
    with pytest.raises(ConfigError, match=r"names 'hit', but the checkpoint has state\[0\], state"):
        restored(tmp_path, start, {"state": "mean", "hit": "sum"})


def test_a_rule_may_name_what_the_loop_has_not_made_yet(tmp_path):
    save_as_ranks(tmp_path, [{"best": None}] * 2)
    assert restored(tmp_path, {"best": None}, {"state['best'][0]": "first"}) == {"best": None}


def test_the_refusal_has_a_line_that_works_and_keeps_the_given_rules(tmp_path):
    def state(rank):
        values = {"hits": np.full(2, rank), "losses": [0.5, rank / 2], "w": np.ones(2), "r": rank}
        values |= {"u": np.ones((2, rank + 1)), "seen": Counter([rank]), "a": {"b": rank, "c": 1}}
        return values | {"m": [np.full(2, rank)] * 2} | ({} if rank else {"log": "text"})

    save_as_ranks(tmp_path, [state(rank) for rank in range(3)])
    with pytest.raises(ConfigError, match=r"3 rank\(s\) .* its own state\['a'\]\['b'\]") as caught:
        restored(tmp_path, state(0), {"r": "mean"})
    rules = ast.literal_eval(str(caught.value).partition("redistribute=")[2])
    sums = dict.fromkeys(["hits", "losses", "seen", "state['a']['b']", "m"], "sum")
    assert rules == sums | {"r": "mean", "u": ("concatenate", 1), "log": "own"}
    found = restored(tmp_path, state(0), rules)
    assert (found["hits"].tolist(), found["u"].shape, found["log"]) == ([3, 3], (2, 6), "text")
    assert repr(found["seen"]) == repr(Counter(range(3)))


@pytest.mark.parametrize("odd", range(3))
@pytest.mark.parametrize("change", [{"value": 3}, {"shape": np.ones(3)}, {"extra": 4}], ids=min)
def test_one_saved_rank_is_enough_for_a_refusal(tmp_path, odd, change):
    common = {"value": 2, "shape": np.ones(2)}
    save_as_ranks(tmp_path, [common | (change if rank == odd else {}) for rank in range(3)])
    for start in common, None:
        with pytest.raises(ConfigError, match=rf"its own state\['{min(change)}'\], .*read_ranks"):
            restored(tmp_path, start)


@pytest.mark.parametrize(
    ("wanted", "parts"),
    [([1, 6], [[0], [1, 2, 3, 4, 5, 6]]), ([9, 9, 9], [[0, 1, 2], [3, 4], [5, 6]])],
)
def test_the_new_lengths_count_if_they_add_up(wanted, parts):
    saved = [0, 1], [], [2, 3, 4, 5, 6]
    for rank, part in enumerate(parts):
        found = overlaps(np.array([2, 0, 5]), np.array(wanted), rank)
        assert [item for one, at in found.items() for item in saved[one][at]] == part


def test_the_states_of_generators_are_recognized():
    states = [random.Random(1).getstate(), np.random.RandomState(1).get_state()]
    states += [np.random.PCG64(1).state, np.random.default_rng(1)]
    others = [(3, (1, 2), None), {"state": 1}, {"bit_generator": 1}, np.zeros(5056, "u1"), 7]
    others.append(np.zeros(2, "u4"))
    found = [is_generator(tree_of(one).described(), "state") for one in (*states, *others)]
    assert found == [True] * len(states) + [False] * len(others)
