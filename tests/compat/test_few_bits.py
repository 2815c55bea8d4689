"""Messages and states of few bits that a release has written; see make_few_bits_fixtures.py."""

import runpy
from pathlib import Path

import numpy as np
import pytest

HERE = Path(__file__).parent
SCRIPT = runpy.run_path(str(HERE / "make_few_bits_fixtures.py"))


@pytest.fixture(params=["b1666b2", "ecbb87e", "c152d2b", "4ca5463", "c2667dd", "1de9680"])
def release(request, unpack_release):
    unpack_release(request.param, "few_bits")
    return request.param


@pytest.mark.medium
@pytest.mark.parametrize("bits", [2, 3, 4, 8])
def test_messages_are_read_and_written_to_the_bit(release, bits):
    with np.load(f"messages/{bits}.npz") as file:
        then = dict(file)
    mean, square = SCRIPT["decoded"](then["messages"][:-1], then["square"], bits)
    np.testing.assert_array_equal(mean, then["mean"])
    np.testing.assert_array_equal(square, then["next_square"])
    messages = SCRIPT["messages_of"](then["gradients"], then["square"], bits)
    np.testing.assert_array_equal(messages, then["messages"])


@pytest.mark.medium
@pytest.mark.torch
@pytest.mark.parametrize(
    ("commit", "ranks"),
    [
        pytest.param(release, ranks, marks=[pytest.mark.slow] * (ranks not in in_gate))
        for release, in_gate in {"b1666b2": "3", "ecbb87e": "2", "c152d2b": "2"}.items()
        for ranks in "234"
    ]
    + [pytest.param("4ca5463", "4", marks=pytest.mark.slow), ("c2667dd", "2"), ("1de9680", "2")],
)
def test_states_and_checkpoints_load_whole_and_go_on(shared_job, ranks):
    shared_job("few_bits", "few_bit_states.py", "check", "COMMIT", ranks=ranks)
