"""The CUDA kernels for gradients in few bits give the bits of the reference."""

from types import SimpleNamespace

import numpy as np
import pytest
from few_bits_cases import QUANTIZED_DTYPES, outcome

from paropt_hpc.kernels import device, few_bits
from paropt_hpc.kernels.device import as_device, as_host

pytestmark = [pytest.mark.usefixtures("gpu"), pytest.mark.cupy]


def on_gpu(function):
    def call(*arguments, **options):
        copies = [as_device(one) if isinstance(one, np.ndarray) else one for one in arguments]
        function(*copies, **options)
        for one, copy in zip(arguments, copies, strict=True):
            if isinstance(one, np.ndarray):
                one[:] = as_host(copy)

    return call


KERNELS = SimpleNamespace(
    **{name: on_gpu(getattr(few_bits, name)) for name in ("encode", "combine", "decode")}
)


@pytest.mark.parametrize("bits", few_bits.BITS)
@pytest.mark.parametrize("dtype", QUANTIZED_DTYPES)
@pytest.mark.parametrize("n", [1, 257, 20_000])
def test_all_passes_equal_the_reference(bits, dtype, n):
    assert outcome(n, bits, dtype, KERNELS) == outcome(n, bits, dtype, kernels=None)


@pytest.mark.parametrize("lengths", [(1, 256, 0, 700, 255), (20_000, 3, 9000), (257,) * 16])
def test_each_piece_of_a_gradient_begins_a_row(lengths):
    rng = np.random.default_rng(0)
    pieces = [rng.standard_normal(n, np.float32) for n in lengths]
    whole = np.concatenate([np.pad(one, (0, -len(one) % few_bits.ROW)) for one in pieces])
    square = np.zeros(len(whole), np.uint16)
    message = np.empty(few_bits.nbytes(len(whole), 4), np.uint8)
    *copies, its_square, its_message = map(as_device, [*pieces, square, message])
    for _ in range(2):
        few_bits.encode(whole, None, square, 4, message)
        few_bits.decode(message, square, 4, 0.5, whole)
        device.required().few_bits_encode(copies, None, its_square, 4, its_message)
        device.required().few_bits_decode(its_message, its_square, 4, 0.5, copies)
    np.testing.assert_array_equal(as_host(its_message), message)
    starts = np.cumsum([0, *map(few_bits.padded, lengths)])
    for copy, start in zip(copies, starts, strict=False):
        np.testing.assert_array_equal(as_host(copy), whole[start : start + copy.size])


def test_the_public_call_refuses_pieces_since_the_host_would_join_them():
    pieces = [as_device(np.ones(100, np.float32)) for _ in range(2)]
    square = as_device(np.zeros(few_bits.ROW, np.uint16))
    message = as_device(np.zeros(few_bits.nbytes(200, 4), np.uint8))
    with pytest.raises(ValueError, match="must be one array, got 2"):
        few_bits.encode(pieces, None, square, 4, message)
