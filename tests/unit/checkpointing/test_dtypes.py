"""Structured arrays in a checkpoint."""

import random
from collections import deque

import ml_dtypes
import numpy as np
import pytest
from lone_checkpoints import alone, restored, save_as_ranks

from paropt_hpc.checkpointing.serialize import described
from paropt_hpc.errors import ConfigError, DivergenceError

PADDED = np.dtype([("id", "i1"), ("x", "f8", 3)], align=True)
DTYPES = {
    "padded": PADDED,
    "nested": np.dtype([("id", ">i4"), ("pair", PADDED, (2,)), ("name", "U3"), ("t", "M8[s]")]),
    "out of order": PADDED[["x", "id"]],
    "titles": np.dtype([(("number", "id"), "i2"), ("w", ml_dtypes.bfloat16)]),
    "Greek": np.dtype([("id", "i8"), ("θ", "f4")]),
    "metadata": np.dtype([("id", np.dtype("i8", metadata={"enum": {"a": 0}}))]),
}


@pytest.mark.parametrize("name", DTYPES)
def test_records_return_with_their_fields(tmp_path, name):
    records = np.ones((3, 4000), DTYPES[name], order="F")
    records["id"] = np.arange(4000) % 100
    state = [records, records[1, 2], records[0, :0], records[0, ::2].view(np.recarray)]
    save_as_ranks(tmp_path, [state] * 2)
    for divide in None, lambda saved: saved[1]:
        for found, saved in zip(restored(tmp_path, state, divide), state, strict=True):
            assert (type(found), found.dtype) == (type(saved), saved.dtype)
            assert found.dtype.isalignedstruct == saved.dtype.isalignedstruct
            assert np.isfortran(np.asarray(found)) == (saved.ndim == 2)
            assert np.array_equal(found, saved)


def test_padding_makes_no_difference():
    clean, dirty = np.zeros(1, PADDED), np.zeros(1, PADDED)
    dirty.view(np.uint8)[1] = 9
    assert described(clean, "").value == described(dirty, "").value


@pytest.mark.parametrize(
    ("value", "remedy"), [(random.Random(0), r"its getstate\(\)"), (deque([1]), "convert it")]
)
def test_a_refusal_names_the_conversion(value, remedy):
    with pytest.raises(ConfigError, match=remedy):
        described(value, "state")


def test_objects_and_new_nans_are_refused(tmp_path):
    with alone(tmp_path) as own:
        with pytest.raises(ConfigError, match="must be an array of numbers"):
            own.save(np.zeros(1, [("x", object)]))
        with pytest.raises(DivergenceError):
            own.save(np.array([(1, [0, np.nan, 0])], PADDED))
