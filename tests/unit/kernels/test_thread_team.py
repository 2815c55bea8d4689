"""A large gradient has tasks for 32 threads, and no step starts these again."""

import math
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from top_k_ranks import layout_of

from paropt_hpc import _native
from paropt_hpc.exchange.low_rank.numpy_backend import Operations
from paropt_hpc.exchange.low_rank.reducer import LowRankChunk
from paropt_hpc.exchange.low_rank.schedule import Schedule
from paropt_hpc.exchange.quantized.quantizer import Passes, QuantizedChunk
from paropt_hpc.kernels import few_bits, gossip, message, quantize, reduce, topk
from paropt_hpc.train import SGD, Adam

pytestmark = pytest.mark.sanitized

THREADS = 32
# Parts of GPT-2, up to the largest chunk of `compress_gradients`, which cuts the embedding in six.
CHUNKS = {
    "attention": [(768, 2304), (2304,), (768, 768), (768,)],
    "feed-forward": [(768, 3072), (3072,), (3072, 768), (768,)],
    "embedding": [(8376, 768)],
}


@pytest.fixture(autouse=True)
def _many_threads():
    threads, grain = _native.openmp_threads(), _native.entries_per_thread()
    _native.set_openmp_threads(THREADS)
    yield
    _native.stop_loop_trace()
    _native.set_openmp_threads(threads)
    _native.set_entries_per_thread(grain)


def loops_of(call, *arguments):
    """Return how many threads each parallel loop of a call has tasks for."""
    _native.start_loop_trace()
    call(*arguments)
    return _native.stop_loop_trace()


def noise(n):
    return np.random.default_rng(0).random(n, np.float32) - 0.5


def mirrors(nodes):
    """Return peers that all send what this rank does, so that they need no threads."""

    def swap(outgoing, incoming):
        for arriving in incoming:
            arriving[:] = outgoing[0]

    return SimpleNamespace(rank=0, size=nodes, swap=swap)


def one_bit(shapes, nodes=2):
    layout = layout_of(shapes, 1)
    step = Schedule([layout], 1, 0).step(1)._replace(searches=True, is_late=False)
    return (
        LowRankChunk(mirrors(nodes), Operations(), layout),
        noise(sum(map(math.prod, shapes))),
        step,
    )


def calls_of_a_step(n):
    x, y, sent = noise(n), noise(n), np.zeros(few_bits.nbytes(n, 4), np.uint8)
    top = topk.select(x, n // 10)
    mean, gradient, step = one_bit([(n // 256, 192), (n // 256, 64)])
    return [
        lambda: topk.select(x, n // 10),
        lambda: message.decode_add(message.encode(top.indices, top.values, n), y),
        lambda: quantize.encode(x, "int8"),
        lambda: reduce.add(y, x),
        lambda: QuantizedChunk(mirrors(2), Passes(), n).average(x, 4),
        lambda: mean.average([gradient], step),
        lambda: gossip.publish(x, y, 0.5, 4, sent),
        lambda: SGD(0.1).update(y, x),
        lambda: Adam(0.1).update(y, x),
    ]


def test_a_steady_loop_starts_no_threads():
    _native.set_entries_per_thread(1 << 15)
    calls = calls_of_a_step(1 << 18) + calls_of_a_step(1 << 19)
    team = set(Path("/proc/self/task").iterdir())
    for call in 2 * calls:
        assert loops_of(call)
        assert set(Path("/proc/self/task").iterdir()) <= team


def test_a_short_vector_wakes_no_thread():
    assert not any(map(loops_of, calls_of_a_step(1 << 14)))


@pytest.mark.parametrize(("nodes", "passes"), [(2, 2), (8, 3)])
def test_a_chunk_at_4_bits_occupies_all_threads(nodes, passes):
    gradient = noise(sum(map(math.prod, CHUNKS["attention"][::2])))
    mean = QuantizedChunk(mirrors(nodes), Passes(), gradient.size)
    assert loops_of(mean.average, gradient, 4) == passes * [THREADS]


@pytest.mark.medium
@pytest.mark.parametrize("name", CHUNKS)
def test_a_chunk_at_one_bit_occupies_all_threads(name):
    mean, gradient, step = one_bit(CHUNKS[name])
    loops = loops_of(mean.average, [gradient], step)
    # Six passes over a matrix, five of which take two loops if it has few rows; and one to pack.
    passes = sum(6 if shape[0] >= 128 * THREADS else 11 for shape in CHUNKS[name][::2])
    assert loops.count(THREADS) >= passes + 1


def test_the_shards_of_many_nodes_share_the_threads():
    mean, gradient, step = one_bit(CHUNKS["attention"], nodes=64)
    form = mean._format(range(4), step.code)
    mean._codec.project([gradient])
    assert loops_of(mean._codec.pack, form, 0, np.empty(sum(form.sizes), np.uint8)) == [THREADS]


def test_top_k_and_its_encoding_occupy_all_threads():
    gradient = noise(n := 12_000_000)
    sweep, *cut, winners = loops_of(topk.select, gradient, n // 10)
    assert {sweep} == set(cut) == {winners} == {THREADS}
    top = topk.select(gradient, n // 10)
    assert set(loops_of(message.encode, top.indices, top.values, n)) == {THREADS}


@pytest.mark.parametrize("shapes", [[(300, 211)], [(131, 1030), (7,), (23, 29), (700, 65)]])
def test_split_bands_give_the_bits_of_one_thread(shapes):
    def trained(threads):
        _native.set_openmp_threads(threads)
        mean, gradient, step = one_bit(shapes)
        for _ in range(3):
            mean.average([gradient], step)
        return [one.tobytes() for one in (gradient, *mean.state().values())]

    _native.set_entries_per_thread(1000)
    assert trained(1) == trained(2) == trained(5) == trained(THREADS)


@pytest.mark.parametrize("dtype", ["f2", "f4", "f8"])
@pytest.mark.parametrize("levels", [1, 7, 60_000])
def test_ties_go_to_the_lowest_index_across_threads(dtype, levels):
    _native.set_entries_per_thread(1000)
    gradient = np.round(levels * noise(200_003)).astype(dtype)
    order = np.argsort(-np.abs(gradient), kind="stable")
    for k in 300, 20_000, 150_000, gradient.size:
        top = topk.select(gradient, k, residual := np.zeros_like(gradient))
        assert np.array_equal(top.indices, np.sort(order[:k]))
        residual[top.indices] += top.values
        assert np.array_equal(residual, gradient)
