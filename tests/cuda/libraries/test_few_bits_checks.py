"""Plain vectors of CuPy skip Python's checks of the few-bit kernels, and get the same outcomes."""

import cupy
import numpy as np
import pytest

from paropt_hpc.errors import MessageError
from paropt_hpc.kernels import few_bits

pytestmark = pytest.mark.cupy

N = 700


def arrays_of(xp, bits=4):
    gradient = np.random.default_rng(0).standard_normal(N, np.float32)
    return {
        "gradient": xp.asarray(gradient),
        "residual": xp.zeros(few_bits.padded(N), np.uint16),
        "square": xp.zeros(few_bits.padded(N), np.uint16),
        "out": xp.zeros(few_bits.nbytes(N, bits), np.uint8),
    }


def step(gradient, residual, square, out, bits=4):
    few_bits.encode(gradient, residual, square, bits, out)
    few_bits.decode(out, square, bits, 0.5, gradient, surge=1.5)


@pytest.mark.parametrize("bits", few_bits.BITS)
def test_two_steps_have_the_bits_of_the_host(monkeypatch, bits):
    expected = arrays_of(np, bits)
    found = arrays_of(cupy, bits)
    for arrays in expected, found:
        step(**arrays, bits=bits)
        step(**arrays | {"residual": None}, bits=bits)
        monkeypatch.setattr(few_bits, "_checked_pieces", None)
    for name, one in found.items():
        np.testing.assert_array_equal(one.get(), expected[name])


@pytest.mark.parametrize("name", ["gradient", "residual", "square", "out"])
@pytest.mark.parametrize(
    "spoil",
    [
        lambda x: x[:-256].copy(),
        lambda x: x.repeat(2),
        lambda x: x.repeat(2)[::2],
        lambda x: x.reshape(1, -1),
        lambda x: x.astype(f"i{x.itemsize}"),
    ],
    ids=["short", "long", "strided", "matrix", "signed"],
)
def test_a_wrong_array_is_refused_as_on_the_host(name, spoil):
    kinds = []
    for xp in np, cupy:
        arrays = arrays_of(xp)
        with pytest.raises((TypeError, ValueError), match="must") as caught:
            step(**arrays | {name: spoil(arrays[name])})
        kinds.append(caught.type)
    assert kinds[0] is kinds[1]


def test_an_overlap_and_a_partial_message_are_refused():
    arrays = arrays_of(cupy)
    with pytest.raises(ValueError, match="must not overlap"):
        step(**arrays | {"residual": arrays["square"]})
    with pytest.raises(MessageError, match="bytes each"):
        few_bits.decode(arrays["out"][:-4], arrays["square"], 4, 0.5, arrays["gradient"])
