"""Kernels give the same bytes and the same errors with any number of threads."""

import numpy as np
import pytest

from paropt_hpc import _native
from paropt_hpc.errors import MessageError
from paropt_hpc.kernels import few_bits, gossip, index_codec, message, quantize, reduce, topk
from paropt_hpc.train import Adam, AdamW, optimizers

pytestmark = pytest.mark.sanitized

CODECS = ["rice", "elias_fano", "packed", "bitmap", "raw"]


@pytest.fixture(autouse=True, params=_native.isas())
def fine_grained(request):
    isa, threads, grain = _native.isa(), _native.openmp_threads(), _native.entries_per_thread()
    _native.set_isa(request.param)
    _native.set_entries_per_thread(1000)
    yield
    _native.set_isa(isa)
    _native.set_openmp_threads(threads)
    _native.set_entries_per_thread(grain)


def outcome(call, *arguments):
    """Return the bytes of the results, or the error, which 1, 2 and 5 threads must share."""
    found = set()
    for threads in 1, 2, 5:
        _native.set_openmp_threads(threads)
        try:
            result = call(*arguments)
            parts = result if isinstance(result, tuple) else [result]
            found.add(b"".join(np.asarray(part).tobytes() for part in parts))
        except (MessageError, ValueError) as error:
            found.add(repr(error))
    assert len(found) == 1
    return found.pop()


def sparse(n, k, seed=0):
    rng = np.random.default_rng(seed)
    indices = np.sort(rng.choice(n, k, replace=False)).astype("u4" if n <= 2**32 else "u8")
    return indices, rng.standard_normal(k, np.float32)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("codec", "n"),
    [(c, n) for c in CODECS for n in (9000, 10**6, 2**32, 2**40) if c != "bitmap" or n < 2**32],
)
def test_index_codecs_on_good_and_bad_input(codec, n):
    rng = np.random.default_rng(n)
    for k in 1025, 4096, 8261:
        indices, _ = sparse(n, k)
        data = np.frombuffer(outcome(index_codec.encode, indices, n, codec), np.uint8)
        assert outcome(index_codec.decode, data, n, k, codec) == indices.tobytes()
        for wrong in data[:-1], np.append(data, data[:1]):
            assert "MessageError" in outcome(index_codec.decode, wrong, n, k, codec)
        for place in [0, 1, 2, 3, *rng.integers(data.size, size=8)]:
            damaged = data.copy()
            damaged[place] ^= 1 << int(rng.integers(8))
            outcome(index_codec.decode, damaged, n, k, codec)
        indices[1024] = indices[1023]
        assert "ascending" in outcome(index_codec.encode, indices, n, codec)


def test_messages_and_sums():
    def results():
        messages = [message.encode(*sparse(n, k, k), n) for k in (0, 30, 20_000, n)]
        added, total = np.ones((2, n), np.float32)
        for one in messages:
            message.decode_add(one, added, 0.3)
        message.decode_sum(messages, total, 0.3)
        indices, values = sparse(n, 20_000)
        for places in indices, indices // 5000, indices[::-1].copy():
            reduce.scatter_add(added, places, values)
        return (
            *messages,
            added,
            total,
            *message.decode_merge(messages[:3], n, sparse(n, n), sparse(n, n)),
        )

    n = 70_001
    assert isinstance(outcome(results), bytes)


def test_threshold_and_dequantize():
    def results():
        kinds = "float16", "bfloat16", "int8", "qsgd4", "sign"
        decoded = [quantize.decode(quantize.encode(x, kind).data, kind, x.size) for kind in kinds]
        return *decoded, *topk.threshold(x, 1.5, residual := x[::-1].copy()), residual

    x = sparse(10**6, 100_003)[1]
    x[77_777] = np.inf
    assert isinstance(outcome(results), bytes)


@pytest.mark.parametrize("kind", [Adam, AdamW])
@pytest.mark.parametrize(("dtype", "decay"), [("f4", 0), ("f4", 0.1), ("f8", 0.1)])
def test_adam_equals_numpy(kind, dtype, decay, monkeypatch):
    def trained():
        params, *gradients = (np.random.default_rng(0).standard_normal((4, 5003)) ** 9).astype(
            dtype
        )
        optimizer = kind(0.003, weight_decay=decay)
        for gradient in gradients:
            optimizer.update(params, gradient)
        return params, *optimizer.state_dict().values()

    with monkeypatch.context() as patch:
        patch.delattr(Adam, "_direction")
        native = outcome(trained)
    monkeypatch.setattr(optimizers, "fast_path", lambda *_: None)
    assert native == outcome(trained)


@pytest.mark.parametrize("bits", [0, 4])
@pytest.mark.parametrize("dtype", ["f4", "f8"])
def test_gossip_with_momentum_equals_its_reference(bits, dtype, monkeypatch):
    def mixed():
        params, own, other, velocity = vectors = np.random.default_rng(0).random((4, 9001), dtype)
        vectors[:3, 7], other[8], params[9000] = -np.inf, np.inf, np.inf
        velocity[9] = np.finfo(dtype).tiny
        gossip.extrapolate(params, velocity, 0.9)
        assert velocity[9] == 0
        sent = np.zeros(few_bits.nbytes(9001, 4), "u1")
        assert gossip.publish(params, own, 0.7, bits, sent, velocity=velocity, momentum=0.8) == 2
        gossip.pull(params, own, bits, [(other, sent if bits else None, 1 / 3)] * 2, velocity)
        other[10] = np.nan
        gossip.pull(params, own, 0, [(other, None, 0.2)], velocity, 0.6)
        assert np.isfinite(params[10])
        assert params[7:9].tolist() == [-np.inf, np.inf]
        return sent, vectors

    native = outcome(mixed)
    monkeypatch.setattr(gossip, "fast_path", lambda *_: None)
    assert isinstance(native, bytes)
    assert native == outcome(mixed)


@pytest.mark.parametrize("bits", few_bits.BITS)
@pytest.mark.parametrize("dtype", ["f4", "f8"])
def test_gossip_equals_its_reference(bits, dtype, monkeypatch):
    def mixed():
        theirs, copy, params, own, other = np.random.default_rng(0).random((5, 9001), dtype)
        theirs[5000], known = np.nan, copy.copy()
        gossip.publish(theirs, copy, 0.8, bits, sent := np.zeros(few_bits.nbytes(9001, bits), "u1"))
        gossip.pull(params, own, bits, [(known, sent, 1 / 3), (other, None, 0.2)])
        assert np.array_equal(known, copy)
        return sent, copy, params

    native = outcome(mixed)
    monkeypatch.setattr(gossip, "fast_path", lambda *_: None)
    assert isinstance(native, bytes)
    assert native == outcome(mixed)
