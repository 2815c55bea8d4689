"""PeriodicSync in plain PyTorch: the bytes of the kernels, and its costs on a stand-in GPU."""

import sys
import zlib
from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from paropt_hpc.errors import MessageError
from paropt_hpc.kernels import block_sync
from paropt_hpc.kernels.block_sync import BLOCK, Code
from paropt_hpc.kernels.quantize import ValueType
from paropt_hpc.torch.block_topk_codec import blocks
from paropt_hpc.torch.periodic_sync.device import crc

HERE = Path(__file__).parent
TYPES = [one for one in ValueType if one != ValueType.FLOAT64]
QUICK = settings(derandomize=True, database=None, deadline=None, max_examples=25)
SIZES = st.integers(1, 40) | st.integers(1, 3 * BLOCK) | st.just(BLOCK)
KEPT = st.sampled_from([1, 100, 256, 1300, 3000, BLOCK])
SEEDS = st.integers(0, 2**64 - 1)


def decoded(message, n, code):
    total, spans = torch.zeros(n), (blocks.Span(0, n, 0, 0),)
    valid = blocks.add(total, torch.from_numpy(message)[None], spans, code)
    return total.numpy(), bool(valid)


@pytest.mark.medium
@pytest.mark.parametrize("value_type", TYPES)
@QUICK
@given(SIZES, KEPT, SEEDS, st.sampled_from([0, 1e-42, 1e-3, 1, 1e5, 5e37]), st.booleans())
def test_records_have_the_bytes_of_the_kernel(value_type, n, kept, seed, scale, ties):
    noise, code = np.random.default_rng(seed).standard_normal(n), Code(kept, value_type)
    residual = (scale * (noise.round() if ties else noise)).astype(np.float32) + np.float32(0)
    own, expected = torch.tensor(residual), np.empty(code.nbytes(n), np.uint8)
    message, finite = blocks.encode(own, (blocks.Span(0, n, 0, 5),), code, seed)
    nothing = np.empty(0, np.uint8)
    block_sync.reselect(residual, [nothing], Code(0, value_type), code, expected, seed + 5)
    assert finite
    np.testing.assert_array_equal(message, expected)
    np.testing.assert_array_equal(own, residual)


@pytest.mark.medium
@pytest.mark.parametrize("value_type", TYPES)
@QUICK
@given(SIZES, KEPT, SEEDS, st.integers(0, 3))
def test_damaged_records_decode_as_in_the_kernel_or_are_invalid(value_type, n, kept, seed, flips):
    generator, code = np.random.default_rng(seed), Code(kept, value_type)
    values = torch.tensor(generator.standard_normal(n), dtype=torch.float32)
    message = blocks.encode(values, (blocks.Span(0, n, 0, 0),), code, 0)[0].numpy()
    for bit in generator.integers(8 * len(message), size=flips):
        message[bit // 8] ^= 1 << bit % 8
    found, valid = decoded(message, n, code)
    try:
        positions, values = block_sync.unpack(message, n, code)
    except MessageError:
        assert not valid
        return
    expected = np.zeros(n, np.float32)
    expected[np.arange(len(values)) // kept * BLOCK + positions] = values
    assert valid
    np.testing.assert_array_equal(found, expected)


@pytest.mark.parametrize("bad", [np.nan, np.inf])
def test_a_block_that_is_not_finite_stays_as_it_is(bad):
    residual = torch.linspace(1, 2, 2 * BLOCK)
    residual[BLOCK + 7] = bad
    before = residual.clone()
    spans = (blocks.Span(0, 2 * BLOCK, 0, 0),)
    assert not blocks.encode(residual, spans, Code(256, ValueType.TWO_BIT), 0)[1]
    np.testing.assert_array_equal(residual[BLOCK:], before[BLOCK:])


@pytest.mark.parametrize("n", [1, 4, 255, 256, 257, 512, 64 * 256, 64 * 256 + 1, 1_100_003])
def test_the_checksum_is_that_of_zlib(n, monkeypatch):
    monkeypatch.setattr(crc, "_CHUNK", 1 << 14)
    data = np.random.default_rng(n).integers(256, size=n, dtype=np.uint8)
    assert crc.completed(int(crc.linear_part(torch.from_numpy(data))), n) == zlib.crc32(data)


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.skipif(
    torch.__version__ < "2.10", reason="expected: devices in Python are new in PyTorch 2.10"
)
def test_a_device_waits_little_moves_little_and_has_the_bits_of_the_host(
    start, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    options = "--standalone --local-addr 127.0.0.1 --nproc-per-node 2 --no-python"
    torchrun = [sys.executable, "-m", "torch.distributed.run", *options.split()]
    script = (HERE / "sync_on_a_device.py").read_text()
    done = start(script, launcher=torchrun, arguments=[HERE.parent], timeout=380)
    assert done.returncode == 0, done.stderr
