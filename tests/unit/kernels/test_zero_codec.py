"""The codec that skips zeros: its format, its reference, and damaged messages."""

import numpy as np
import pytest
import reference_zero_codec as reference
from hypothesis import given, settings
from hypothesis import strategies as st

from paropt_hpc import _native
from paropt_hpc.errors import MessageError

pytestmark = pytest.mark.sanitized
SIZES = st.sampled_from([0, 1, 63, 64, 65, 4095, 4096, 4097, 12288]) | st.integers(0, 20_000)


@pytest.fixture
def codec(path):
    return reference if path == "reference" else _native


def sparse_bytes(size, density, seed):
    rng = np.random.default_rng(seed)
    return rng.integers(1, 256, size, "u1") * (rng.random(size) < density)


def unpacked(codec, message, size):
    try:
        codec.zeros_unpack(np.frombuffer(message, "u1").copy(), out := np.ones(size, "u1"))
    except MessageError:
        return None
    return out.tobytes()


def test_the_format(codec):
    words = np.zeros(40, "f4")
    words[[17, 31]] = -0.0, 1.0
    expected = "a79df07a65726f01 a000000000000000 0200000000000000 0280 00000080 0000803f 00"
    assert codec.zeros_pack(words.view("u1"), 99) == bytes.fromhex(expected)


def test_any_bytes_return_by_the_message_of_the_reference(codec):
    @settings(max_examples=40, derandomize=True, deadline=None)
    @given(SIZES, st.sampled_from([0, 0.002, 0.15, 1]), st.integers(0, 99))
    def check(size, density, seed):
        data = sparse_bytes(size + 1, density, seed)[1:]
        message = reference.zeros_pack(data, 1 << 20)
        assert codec.zeros_pack(data, len(message)) == message
        assert codec.zeros_pack(data, len(message) - 1) == b""
        assert unpacked(codec, message, size) == data.tobytes()

    check()


def test_damage_is_refused_or_decoded_as_by_the_reference(codec):
    message = reference.zeros_pack(sparse_bytes(9001, 0.002, 0), 9001)
    assert unpacked(codec, message, 9002) is unpacked(codec, message + b"\0", 9001) is None
    for at in range(len(message)):
        assert unpacked(codec, message[:at], 9001) is None
        damaged = message[:at] + bytes([message[at] ^ 0x81]) + message[at + 1 :]
        assert unpacked(codec, damaged, 9001) == unpacked(reference, damaged, 9001)
