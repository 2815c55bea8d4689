"""`message.encode` with the indices that other libraries select."""

import numpy as np
import pytest

from paropt_hpc.kernels import message, quantize, topk

pytestmark = pytest.mark.sanitized

X = np.random.default_rng(0).standard_normal(200, np.float32)
CHOSEN = np.random.default_rng(0).permutation(np.argpartition(abs(X), -30)[-30:])


def expected():
    return message.encode(*topk.select(X, 30)[:2], X.size).tobytes()


@pytest.mark.parametrize("dtype", ["i8", "u8", "i4", ">i8"])
def test_any_order_and_integer_type_give_the_same_message(path, dtype):
    for indices in CHOSEN.astype(dtype), CHOSEN.astype(dtype)[::-1], np.sort(CHOSEN).astype(dtype):
        values = X[indices]
        indices.flags.writeable = values.flags.writeable = False
        assert message.encode(indices, values, X.size).tobytes() == expected()


@pytest.mark.parametrize(("indices", "n"), [([], 5), ([2, 0, 1], 3), ([2**35, 7], 2**36)])
def test_none_all_and_far_indices(path, indices, n):
    decoded = message.decode(message.encode(np.array(indices, "i8"), np.array(indices, "f8"), n))
    assert decoded.indices.tolist() == decoded.values.tolist() == sorted(indices)


@pytest.mark.parametrize(
    ("indices", "text"),
    [([5, 1, 5], "got 5 twice"), ([1, -2, 3], "got -2"), ([0, 2**32 + 1, 2], "got 4294967297")],
)
def test_refuses_what_is_no_selection(path, indices, text):
    with pytest.raises(ValueError, match=text):
        message.encode(np.array(indices), X[:3], 9)


def test_quantized_values_cannot_be_sorted(path):
    values = quantize.encode(X[:2], "int8")
    assert message.decode(message.encode(np.array([1, 4]), values, 9)).indices.tolist() == [1, 4]
    with pytest.raises(ValueError, match="sort the entries before"):
        message.encode(np.array([4, 1]), values, 9)
