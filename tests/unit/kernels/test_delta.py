"""Changes in 4 bits: every path equals the reference, and the rule keeps its promises."""

import numpy as np
import pytest
from delta_cases import REFERENCE, Nodes, outcome
from delta_cases import sources as hard_sources
from few_bits_cases import Ranks

from paropt_hpc.kernels import delta
from paropt_hpc.kernels.reference.delta import Senders, narrow, widen
from paropt_hpc.kernels.reference.few_bits import MAX_SQUARE, MIN_SQUARE

pytestmark = pytest.mark.sanitized

each_dtype = pytest.mark.parametrize("dtype", [np.float32, np.float64])
each_count = pytest.mark.parametrize("count", [2, 4])


def error_of(mean, sources):
    exact = np.mean(sources, axis=0, dtype=np.float64)
    return np.linalg.norm(mean - exact) / np.linalg.norm(exact)


@pytest.mark.medium
@each_dtype
def test_all_passes_equal_the_reference(path, dtype):
    for n in [1, 255, 256, 257, 3000, 20_000] if path != "reference" else [300]:
        assert outcome(n, dtype) == outcome(n, dtype, REFERENCE), n


@each_dtype
def test_any_bytes_decode_as_by_the_reference(path, dtype):
    rng = np.random.default_rng(0)
    first, second = rng.integers(0, 256, (2, delta.nbytes(5120, dtype)), "u1")
    found = []
    for kernels in delta, REFERENCE:
        (own, other, mean), squares = np.ones((3, 5120), dtype), np.zeros((3, 5120), "u2")
        senders = Senders(np.concatenate([first, second]), other, own, 1)
        for step in range(2):
            kernels.decode(senders, squares[step], 0.5, 1.5, squares[step + 1], mean)
            kernels.apply(first, squares[step], own)
        assert squares.max() < 0x7F80
        found.append(mean.tobytes() + own.tobytes() + squares.tobytes())
    assert found[0] == found[1]


@each_dtype
def test_a_pass_may_begin_inside_its_vector(path, dtype):
    n = 3000
    nodes = Nodes(n, dtype, 2)
    for step in range(2):
        nodes.step(hard_sources(n, 2, dtype, step))
    (own, other, _), square, errors = nodes.copies.copy(), nodes.square, nodes.errors[0]
    given = hard_sources(n, 2, dtype, 2)
    expected = nodes.step(given)

    sent, new_error, new_square = nodes.sent[:2].copy(), np.empty_like(errors), 0 * square
    sent[0] = 0
    longer = np.concatenate([np.ones(256, dtype), given[0]])
    delta.encode(longer, own, errors, square, sent[0], new_error, 256)
    senders = Senders(sent.ravel(), other, own, 0)
    peak = delta.decode(senders, square, 1 / 4, 1.5, new_square, longer, 256)
    assert longer[256:].tobytes() == expected.tobytes()
    assert (new_error == nodes.errors[0]).all()
    assert (new_square == nodes.square).all()
    assert peak >= np.nan_to_num(abs(expected[::128]), nan=np.inf, posinf=np.inf).max()


@each_count
@pytest.mark.parametrize(
    ("dtype", "size"), [("f4", 1), ("f4", 1e-25), ("f8", 1e-200), ("f8", 1e200)]
)
def test_steady_arrays_reach_the_precision_of_their_dtype(dtype, size, count):
    sources = np.random.default_rng(0).standard_normal((count, 1000))
    nodes = Nodes(1000, dtype, count)
    for _ in range(40):
        mean = nodes.step(list((size * sources).astype(dtype)))
    assert error_of(mean / size, sources) < 3 * np.finfo(dtype).eps


@each_count
def test_all_that_is_missing_is_in_the_errors(count):
    rng, nodes, behind = np.random.default_rng(0), Nodes(1024, "f8", count), 0
    for _ in range(100):
        sources = list(np.sign(np.sin(np.arange(1024))) + 0.3 * rng.standard_normal((count, 1024)))
        behind += np.mean(sources, axis=0) - nodes.step(sources)
    owed = widen(nodes.errors)
    np.testing.assert_allclose(behind, owed[:-1].mean(axis=0) + owed[-1], atol=1e-4)


@each_dtype
@each_count
def test_zeros_and_signs_are_kept(dtype, count):
    rng, nodes = np.random.default_rng(0), Nodes(1024, dtype, count)
    for _ in range(20):
        is_used = rng.random(1024) < 0.7
        sources = rng.standard_normal((count, 1024), dtype) * is_used
        sources[:, :512] **= 4
        mean = nodes.step(list(sources))
        assert not mean[~is_used].any()
        assert (np.sign(mean[:512]) == is_used[:512]).all()
        assert error_of(mean[512:], sources[:, 512:]) < 0.4


@each_count
@pytest.mark.parametrize("factor", [10, 1000])
@pytest.mark.parametrize("noise", [0, 1])
@pytest.mark.parametrize("lowest", [-1, 0.9])
@pytest.mark.parametrize("when", [1, 8])
def test_a_spike_does_not_echo(count, factor, noise, lowest, when):
    rng = np.random.default_rng(0)
    steady = (1 - noise) * rng.uniform(lowest, 1, 4096)
    nodes, plain = Nodes(4096, "f4", count), Ranks(4096, 4, count, feedback=False)
    for step in range(when + 2):
        sources = (steady + noise * rng.uniform(lowest, 1, (count, 4096))).astype("f4")
        sources *= factor if step == when else 1
        means = nodes.step(list(sources)), plain.step(list(sources), owner=count > 2)
    assert error_of(means[0], sources) < 2 * error_of(means[1], sources)


@each_dtype
@pytest.mark.parametrize("value", [np.nan, -np.inf])
def test_a_block_that_is_not_finite_keeps_its_copy_and_its_error(dtype, value):
    sources = np.random.default_rng(0).standard_normal((3, 512), dtype)
    nodes = Nodes(512, dtype, 3)
    nodes.step(list(sources))
    copies, errors = nodes.copies.copy(), nodes.errors.copy()
    sources[2, 130] = value
    assert np.flatnonzero(np.isnan(nodes.step(list(sources)))).tolist() == list(range(128, 256))
    assert (nodes.copies[2:, 128:256] == copies[2:, 128:256]).all()
    assert (nodes.errors[2:, 128:256] == errors[2:, 128:256]).all()


@each_dtype
@each_count
def test_a_block_of_zeros_keeps_its_copy_and_its_error(path, dtype, count):
    sources = np.random.default_rng(0).standard_normal((count, 512), dtype)
    nodes = Nodes(512, dtype, count)
    nodes.step(list(sources))
    before = nodes.copies.copy(), nodes.errors.copy()
    assert not nodes.step(list(0 * sources)).any()
    np.testing.assert_equal((nodes.copies, nodes.errors), before)


@each_dtype
def test_positive_entries_stay_positive_whatever_their_copy(path, dtype):
    source, copy, error = near_the_limits(dtype, 1, rows=100)
    source = abs(source)
    copy[:5120] = source[:5120]  # converged, but for one entry in each block that changes its sign
    error[:5120] = 0
    copy[:5120:128] *= -100
    square = np.zeros(source.size, "u2")
    found = []
    for kernels in delta, REFERENCE:
        out = np.empty(delta.nbytes(source.size, dtype), np.uint8)
        kernels.encode(source, copy, error, square, out, new_error := np.empty_like(error))
        kernels.apply(out, square, moved := copy.copy())
        assert (moved[source > 0] > 0).all()
        found.append(out.tobytes() + new_error.tobytes())
    assert found[0] == found[1]


@pytest.mark.parametrize("dtype", ["f4", "f8"])
def test_small_positive_entries_are_not_inflated_to_a_step(path, dtype):
    source = np.full(512, 1e-6, dtype)
    source[::128] = 1
    copy, square = np.zeros_like(source), np.zeros(source.size, "u2")
    error, new_error = np.zeros((2, source.size), f"u{source.itemsize // 2}")
    out = np.empty(delta.nbytes(source.size, dtype), np.uint8)
    delta.encode(source, copy, error, square, out, new_error)
    delta.apply(out, square, copy)
    assert copy.min() > 0
    assert copy.sum() == pytest.approx(source.sum(), rel=0.01)


def factorization_loss(seed, mean):
    """Run the multiplicative updates of Lee and Seung on two nodes."""
    rng = np.random.default_rng(seed)
    data = rng.random((2, 40, 4)) ** 3 @ rng.random((4, 128)) ** 6
    data *= 1 + 0.1 * rng.random(data.shape)
    left, right = rng.random((2, 40, 4)), rng.random((4, 128))
    for step in range(80):
        left *= data @ right.T / (left @ right @ right.T)
        terms = left.swapaxes(1, 2) @ np.stack([data, left @ right])
        for _ in range(1 if step else 6):  # new copies are primed
            found = mean([terms[:, 0].ravel(), terms[:, 1].ravel()])
        numerator, denominator = found.reshape(2, *right.shape)
        right *= numerator / (denominator + 1e-12)
    return np.linalg.norm(data - left @ right)


@pytest.mark.parametrize("seed", range(100, 106))
def test_a_multiplicative_update_may_divide_by_the_mean(seed):
    exact = factorization_loss(seed, lambda sources: np.mean(sources, axis=0))
    assert factorization_loss(seed, Nodes(1024, "f8", 2).step) < 1.2 * exact


def near_the_limits(dtype, seed, rows=600):
    """Return a source, a copy and an error whose blocks lie around each limit of the rule."""
    rng, shape = np.random.default_rng(seed), (2 * rows, 128)

    def of_blocks(low, high):
        return 2 ** rng.uniform(low, high, (2 * rows, 1))

    def drawn():
        return rng.standard_normal(shape) * rng.random(shape) ** of_blocks(-3, 8)

    top = np.finfo(dtype).maxexp
    size = np.where(of_blocks(0, 1) < 1.4, 1, of_blocks(-top, top - 16))
    source = size * np.where(of_blocks(0, 1) < 1.2, abs(drawn()), drawn() + 1e-3)
    copy = source * of_blocks(-4, 1.5) + size * drawn() * of_blocks(-9, 0)
    error = size * drawn() * of_blocks(-5, 0)
    return *(one.ravel().astype(dtype) for one in (source, copy)), narrow(
        error.astype(dtype).ravel()
    )


@each_dtype
def test_the_shortcuts_for_ordinary_blocks_decide_as_the_reference(path, dtype):
    found = []
    source, copy, error = near_the_limits(dtype, 0)
    means = np.where(abs(source) < 1e15, source, 1).reshape(-1, 256) ** 2
    square = narrow((means.mean(axis=1, keepdims=True) / 4 + means).astype("f4").ravel())
    square = square.clip(MIN_SQUARE, MAX_SQUARE)
    for kernels in delta, REFERENCE:
        out = np.empty(delta.nbytes(source.size, dtype), np.uint8)
        new_error, new_square, mean = map(np.empty_like, (error, square, source))
        kernels.encode(source, copy, error, square, out, new_error)
        kernels.decode(Senders(out, copy[:0], copy, 0), square, 0.1, 0.7, new_square, mean)
        found.append([one.tobytes() for one in (out, new_error, new_square, mean)])
    assert [one == other for one, other in zip(*found, strict=True)] == [True] * 4
