"""The state that Top-k keeps between steps."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp

from paropt_hpc.compress import TopK
from paropt_hpc.compress.compressor import Training
from paropt_hpc.compress.topk import TopKConfig
from paropt_hpc.errors import ConfigError


def started(n):
    compressor = TopK(0.02, momentum=0.5)
    compressor.start(n, np.dtype(np.float32))
    return compressor


def test_a_restored_compressor_sends_the_same_bytes_without_the_old_threshold(path):
    gradients = np.random.default_rng(0).standard_normal((8, 20_000)).astype(np.float32)
    through, before = started(20_000), started(20_000)
    for gradient in gradients[:4]:
        assert through.compress(gradient).tobytes() == before.compress(gradient).tobytes()
    state = before.state_dict()
    assert set(state) == {"steps", "draws", "residual", "velocity"}

    resumed = started(20_000)
    resumed.load_state_dict(state)
    for gradient in gradients[4:]:
        assert through.compress(gradient).tobytes() == resumed.compress(gradient).tobytes()
    np.testing.assert_array_equal(through.residual, resumed.residual)


@pytest.mark.medium
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@given(data=st.data())
def test_overshoot_leaves_the_difference_in_the_residual(path, dtype, data):
    n, overshoot = 40, data.draw(st.floats(1, 1.99))
    numbers = st.floats(-1e6, 1e6, width=32)
    gradients = data.draw(hnp.arrays(dtype, (3, n), elements=numbers))
    compressor = TopK(0.1, overshoot=overshoot)
    compressor.start(n, np.dtype(dtype))
    for gradient in gradients:
        collected = compressor.residual + gradient
        sent = np.zeros(n, dtype)
        compressor.decompress_add(compressor.compress(gradient), sent)
        picked = np.argsort(-np.abs(collected), kind="stable")[:4]
        expected = np.zeros(n, dtype)
        expected[picked] = collected[picked] * dtype(overshoot)
        np.testing.assert_array_equal(sent, expected)
        np.testing.assert_array_equal(compressor.residual, collected - sent)
        np.testing.assert_array_equal(compressor.residual + sent, collected)


def test_an_overshoot_is_corrected_later():
    """A constant gradient arrives in full, however it is sent."""
    gradient = np.random.default_rng(0).standard_normal(1000).astype(np.float32)
    compressor = TopK(0.1, overshoot=1.5)
    compressor.start(1000, np.dtype(np.float32))
    arrived = np.zeros(1000, np.float32)
    for _ in range(500):
        compressor.decompress_add(compressor.compress(gradient), arrived)
    late = np.abs(500 * gradient - arrived)
    assert late.max() < 20 * np.abs(gradient).max()


@pytest.mark.parametrize("overshoot", [0.99, 2.0, float("nan")])
def test_overshoot_has_bounds(overshoot):
    with pytest.raises(ConfigError, match=r"overshoot must be in \[1, 2\)"):
        TopK(0.1, overshoot=overshoot)


def test_bits_bring_their_defaults_to_the_class_and_the_settings():
    training = Training(seed=0, rank_seed=0, steps_per_epoch=10)
    for top_k in TopK(0.04, bits=2), TopKConfig(bits=2).build(training):
        assert (top_k.bits, top_k.overshoot, top_k.warmup_steps) == (2, 1.5, 30)
    given = TopKConfig(bits=2, overshoot=1.0, warmup_epochs=0.5).build(training)
    assert (given.overshoot, given.warmup_steps) == (1, 5)
    for other in {"values": "sign"}, {"momentum_correction": True}:
        with pytest.raises(ValueError, match="exclude each other"):
            TopKConfig(bits=2, **other)
    for other in {"values": "sign"}, {"momentum": 0.9}:
        with pytest.raises(ValueError, match="exclude each other"):
            TopK(0.04, bits=2, **other)


def test_bits_added_to_written_settings_keep_the_warm_up():
    written = TopKConfig().model_dump(exclude_none=True)
    top_k = TopKConfig(**written, bits=2).build(Training(0, 0, 10))
    assert top_k.warmup_steps == 30


def test_a_subclass_keeps_its_own_attribute_bits():
    class Own(TopK):
        bits = property(lambda self: 8)

    (own := Own(0.1)).start(10, np.dtype(np.float64))
    assert own.bits == 8


def test_bits_name_the_scheme_that_takes_float64():
    with pytest.raises(ValueError, match="bits = 2 takes float64 gradients only with the scheme"):
        TopK(0.1, bits=2).start(10, np.dtype(np.float64))


@pytest.mark.parametrize("call", ["compress", "encode"])
def test_two_bits_send_no_zero(call):
    gradient, found = np.zeros(5000, np.float32), np.zeros(5000, np.float32)
    gradient[::100] = np.arange(1, 51)
    (top_k := TopK(0.04, bits=2)).start(gradient.size, gradient.dtype)
    top_k.decompress_add(getattr(top_k, call)(gradient), found)
    np.testing.assert_array_equal(found != 0, gradient != 0)
