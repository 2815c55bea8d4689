"""The codec of the all-reduce with a tolerance: its reference, and its contract on any input."""

import numpy as np
import pytest
import reference_tolerance as reference
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays
from reference_tolerance import Hop, record_bytes
from tolerance_cases import BLOCK, KINDS, broken_rules, rows_of

from paropt_hpc import _native
from paropt_hpc.errors import MessageError

pytestmark = pytest.mark.sanitized

WIDTHS = st.integers(4, 32)


@pytest.fixture
def codec(path):
    return reference if path == "reference" else _native


def along_the_ring(codec, rows, reduce, gather, rtol=0.0, divisor=1):
    """Return all messages, the result, and which of its entries are not rejected."""
    hops = [Hop(reduce, reduce)] * (len(rows) - 1) + [Hop(reduce, gather, rtol, divisor)]
    messages = [None]
    for row, hop in zip(rows, hops, strict=True):
        messages.append(np.full(row.size // BLOCK * record_bytes(hop.width), 7, np.uint8))
        codec.tolerance_encode(row, messages[-2], hop, messages[-1])
    result = np.ones_like(rows[0])
    codec.tolerance_decode(messages[-1], gather, result)
    _, bounds = reference.decoded_with_bounds(messages[-1], gather, rows.dtype)
    return np.concatenate(messages[1:]), result, np.repeat(np.isfinite(bounds), BLOCK)


@pytest.mark.parametrize("dtype", ["f4", "f8"])
def test_every_width_and_instruction_set_has_the_bits_of_the_reference(dtype, request):
    usual = _native.isa()
    request.addfinalizer(lambda: _native.set_isa(usual))
    for width in range(4, 33):
        rows = np.hstack([rows_of(kind, 3, 2 * BLOCK, dtype, width) for kind in KINDS])
        arguments = rows, min(width + width % 3, 32), width, 2.0 ** (3 - width), 1 + width % 4
        expected = along_the_ring(reference, *arguments)
        assert 0 < expected[2].mean() < 1
        for isa in _native.isas():
            _native.set_isa(isa)
            found = along_the_ring(_native, *arguments)
            assert [one.tobytes() for one in found] == [one.tobytes() for one in expected]
            # Some processors use AVX-512 only for long arrays.
            result = along_the_ring(_native, np.tile(rows, 10), *arguments[1:])[1]
            assert result.tobytes() == np.tile(expected[1], 10).tobytes()


@st.composite
def any_rows(draw):
    """Noise of some kind at any scale, in which any floats replace some entries."""
    dtype = np.dtype(draw(st.sampled_from(["f4", "f8"])))
    kind = draw(st.sampled_from(list(KINDS)))
    rows = rows_of(kind, draw(st.integers(2, 6)), 3 * BLOCK, dtype, draw(st.integers(0, 99)))
    limit = np.finfo(dtype).maxexp
    with np.errstate(over="ignore"):
        rows = np.ldexp(rows, draw(st.integers(-limit - 30, limit)))
    planted = draw(arrays(dtype, (len(rows), BLOCK)))
    rows[:, : draw(st.sampled_from([0, BLOCK]))] = 0
    rows[:, :BLOCK] = np.where(planted == 0, rows[:, :BLOCK], planted)
    return rows


@settings(max_examples=60, derandomize=True, deadline=None)
@given(any_rows(), WIDTHS, WIDTHS, st.sampled_from([0.9, 1e-2, 1e-4, 1e-7]), st.integers(1, 7))
def test_any_block_that_passes_keeps_the_contract(rows, reduce, gather, rtol, divisor):
    messages, result, passes = along_the_ring(_native, rows, reduce, gather, rtol, divisor)
    assert broken_rules(result, np.where(passes, rows, 0), rtol, divisor) == []
    expected, _, _ = along_the_ring(reference, rows, reduce, gather, rtol, divisor)
    np.testing.assert_array_equal(messages, expected)


def test_the_bound_is_that_of_the_worst_roundings(codec):
    rows = np.full((3, BLOCK), -64.5)  # ties that all round toward zero, with a step of 1
    rows[1:] = -0.5
    assert along_the_ring(codec, rows, 8, 8, 1.5 / 63.4)[1].tolist() == [-64] * BLOCK
    assert not along_the_ring(codec, rows, 8, 8, 1.5 / 63.6)[2].any()


def test_the_bound_does_not_inflate_on_many_nodes():
    assert along_the_ring(_native, rows_of("noise", 256, 8 * BLOCK), 24, 16, 1e-4)[2].all()


@pytest.mark.parametrize("sign", [1, -1])
def test_16_nonzero_entries_below_8_steps_reject_a_block(codec, sign):
    rows = np.zeros((1, 3, BLOCK))
    rows[..., -1] = 255 if sign > 0 else 127  # the largest code
    rows[0, 0, :15] = rows[0, 1, :16] = 7.99
    rows[0, 2, :99] = 8
    passes = along_the_ring(codec, sign * rows.reshape(1, -1), 8, 8, rtol=0.1)[2]
    assert passes[::BLOCK].tolist() == [True, False, True]


@pytest.mark.parametrize(("later", "passes"), [(0, False), (1e-9, False), (1, True)])
def test_small_entries_of_a_partial_sum_count_unless_later_ones_outweigh_them(codec, later, passes):
    rows = np.tile([[-1, 1e-9], [0, 0], [-1, later]], BLOCK // 2)
    assert along_the_ring(codec, rows, 17, 17, rtol=1e-4)[2].all() == passes


def test_counts_arrive_exactly_and_a_second_rounding_changes_nothing(codec):
    counts = rows_of("counts", 4, 4 * BLOCK)
    np.testing.assert_array_equal(along_the_ring(codec, counts, 12, 12)[1], counts.sum(0))
    once = along_the_ring(codec, rows_of("noise", 1, 4 * BLOCK), 13, 13)[1]
    np.testing.assert_array_equal(along_the_ring(codec, once[None], 13, 13)[1], once)


def test_a_step_outside_the_range_is_refused(codec):
    message = along_the_ring(codec, np.full((1, BLOCK), 1e200), 8, 8)[0]
    with pytest.raises(MessageError, match="outside its dtype's range"):
        codec.tolerance_decode(message, 8, np.empty(BLOCK, "f4"))
