"""Every native kernel has a quick comparison with its reference, on one thread and on three.

Each case has inputs that are long enough for the threads, and runs the same code on both backends.
The kernels' own files have the awkward sizes and values. The steps of Top-k and of gossip, which
only `_mpi` calls, are compared in tests/mpi, and the class of the low-rank method in
test_low_rank.py.
"""

import inspect
from typing import Any, NamedTuple

import cma_cases
import delta_cases
import few_bits_cases
import numpy as np
import pytest
import reference_tolerance as tolerance
import reference_zero_codec as zero_codec
import tracking_cases
from ml_dtypes import bfloat16

from paropt_hpc import _native, compress
from paropt_hpc.kernels import (
    backend,
    block_sync,
    delta,
    few_bits,
    index_codec,
    message,
    quantize,
    reduce,
    reference,
    sgd,
    subspace,
    topk,
)
from paropt_hpc.kernels import gossip as _gossip
from paropt_hpc.kernels.reference import reload_detection, vectors
from paropt_hpc.kernels.reference.annealing_moves import ORDER_MOVES
from paropt_hpc.train import AdamW

pytestmark = pytest.mark.sanitized

N = 20_011
GRAIN = 500  # entries for a thread, where that can be set
MEMBERS, DIMENSION = 4099, 64  # the kernels of search have a fixed grain

# Settings, probes, and the tables of functions for `_mpi`.
NO_KERNELS = [
    *("isa", "isas", "set_isa", "float_mode", "set_float_mode", "read_all"),
    *("openmp_threads", "set_openmp_threads", "entries_per_thread", "set_entries_per_thread"),
    *("thread_team", "start_loop_trace", "stop_loop_trace", "gossip_kernels", "sparse_kernels"),
    *("quantized_kernels", "tolerance_kernels", "watch_cores", "crowded_loops"),
]
# tests/unit/averaging compares these, also with threads, and tests/mpi/gossip the gaps.
OF_ARRAY_LISTS = ["copy_vector", "worst_entry", "with_gaps"]
# tests/mpi/exchange/quantized/test_native_step.py compares these with a rank of reference kernels.
OF_STEPS = ["few_bits_passes", "delta_passes"]
# Its reference has simpler moves; see the last test.
UNLIKE_ITS_REFERENCE = ["improve_tours"]


class Case(NamedTuple):
    results: Any  # yields arrays and numbers
    kernels: list[str]
    is_serial: bool  # whether the kernels never divide their work


CASES = {}


def compares(kernels, *, is_serial=False):
    """Register a case, which must call these native functions."""

    def register(results):
        CASES[results.__name__] = Case(results, kernels.split(), is_serial)
        return results

    return register


def drawn(shape, dtype="f4", seed=0):
    return np.random.default_rng(seed).laplace(size=shape).astype(dtype)


def sparse(k, n=10 * N):
    return np.sort(np.random.default_rng(k).choice(n, k, replace=False)).astype("u4"), drawn(k)


@compares("topk reach")
def selection():
    for dtype in "f4", "f8", "f2", bfloat16:
        gradient = drawn(4 * N, dtype)
        residual = drawn(4 * N, dtype, 1) if dtype in ("f4", "f8") else None
        yield from topk.select(gradient, 4000, residual)
        yield from topk.threshold(gradient, 1.5, residual)
        yield residual


@compares("try_topk_message")
def top_k_messages():
    (compressor := compress.TopK(0.05)).start(4 * N, np.dtype("f4"))
    for seed in range(3):
        yield compressor.compress(drawn(4 * N, seed=seed))
    yield compressor.residual


@compares("add scatter_add")
def sums():
    for dtype in "f4", "f8":
        total, other = drawn((2, 10 * N), dtype)
        indices, values = sparse(N)
        reduce.add(total, other)
        reduce.scatter_add(total, indices, values.astype(dtype), 0.3)
        yield total


@compares("scale")
def products():
    for dtype in "f4", "f8":
        vector = drawn(10 * N, dtype)
        (_native if backend.name() == "native" else vectors).scale(vector, 1 / 3)
        yield vector


@compares("check_source_for_reload check_mean_for_reload", is_serial=True)
def watch_for_jumps():
    kernels = backend.implementation()
    places = np.arange(12 * reload_detection.GROUP) * 3
    kinds = np.arange(12, dtype="u1") % 4
    for dtype, first_jump in ("f4", 1), ("f8", 5):
        records = np.zeros((3, reload_detection.record_length(12)))
        vector = drawn(300, dtype)
        vector[:30] = 0
        verdicts = []
        for step in range(40):
            vector *= 1 + drawn(300, dtype, step) / 300
            vector[40:50] = {7: np.nan, 8: np.inf, 9: 0}.get(step, 1)
            vector *= 30 if step == first_jump else 1
            vector[100:130] *= {16: 1.15, 24: 1.3, 32: -1}.get(step, 1)
            weight = (1.0, 0.7, 1.0, 1.3, 1.0, 1.0, 0.0)[step % 7]
            source = vector * weight * (3 if step > 34 else 1)
            verdicts += [
                kernels.check_source_for_reload(
                    source, places, records, step, weight, step % 2 == 0
                ),
                kernels.check_mean_for_reload(vector, places, records, step, kinds),
            ]
            reload_detection.Record(records, step + 1).counters[reload_detection.PAUSE] += 3 * (
                step == 22
            )
            yield records.copy()
        assert 0 < sum(verdicts[1::2]) < 10
        yield np.array(verdicts)


@compares("sgd_step")
def momentum_sgd():
    for dtype in "f4", "f8":
        params, gradient, velocity = arrays = drawn((3, 10 * N), dtype)
        sgd.step(params, gradient, rate=0.1)
        for nesterov in False, True:
            sgd.step(params, gradient, velocity, rate=0.1, momentum=0.9, nesterov=nesterov)
        sgd.step(params, gradient, velocity, rate=0.1, momentum=0.9, decay=0.01)
        yield arrays


@compares("try_adam_step")
def adam():
    params, *gradients = drawn((3, N))
    optimizer = AdamW(0.003, weight_decay=0.1)
    for gradient in gradients:
        optimizer.update(params, gradient)
    yield params
    yield from optimizer.state_dict().values()


@compares(
    "choose_codec max_chosen_bytes max_encoded_bytes encode_indices decode_indices "
    "validate_indices try_encode_indices try_decode_indices"
)
def index_codecs():
    n, k = 10 * N, 8261
    indices = sparse(k)[0]
    yield index_codec.choose(indices, n)
    yield backend.implementation().max_chosen_bytes(n, k)
    for codec in "rice", "elias_fano", "packed", "bitmap", "raw":
        room = np.zeros(index_codec.max_encoded_bytes(n, k, codec), "u1")
        yield (data := index_codec.encode(indices, n, codec))
        yield index_codec.encode(indices, n, codec, out=room)
        index_codec.validate(data, n, k, codec)
        yield index_codec.decode(data, n, k, codec)
        yield index_codec.decode(data, n, k, codec, out=np.zeros_like(indices))


@compares("quantize try_quantize dequantize")
def quantization():
    values, residual = drawn((2, N))
    for kind in "float16", "bfloat16", "int8", "qsgd4", "sign", "two_bit":
        room = np.zeros(quantize.encoded_bytes(kind, N), "u1")
        yield quantize.encode(values, kind, out=room).data
        yield (data := quantize.encode(values, kind, residual, seed=5).data)
        yield quantize.decode(data, kind, N)
        yield residual


@compares(
    "encode_message encode_full_message read_header decode_message decode_add_message "
    "decode_sum_messages decode_merge_messages crc32"
)
def messages():
    n = 4 * N
    encoded = [message.encode(*sparse(k, n), n) for k in (30, N, 2 * N)]
    encoded.append(message.encode(None, quantize.encode(drawn(n), "int8"), n))
    added, total = np.ones((2, n), "f4")
    for one in encoded:
        message.decode_add(one, added, 0.3)
        yield from (one, *message.decode(one), backend.implementation().crc32(one))
    message.decode_sum(encoded, total, 0.3)
    yield from (added, total)
    yield from message.decode_merge(encoded[:3], n, sparse(n, n), sparse(n, n))


@compares("nh_hash", is_serial=True)
def hashes():
    data = drawn(6000).view(np.uint8)
    for size in 0, 4095, 4096, 9000:
        sums = backend.implementation().nh_hash(data[1 : 1 + size], data[-8192:])
        yield np.frombuffer(sums, np.uint8)


@compares("few_bits_encode few_bits_combine few_bits_decode")
def few_bit_means():
    kernels = few_bits if backend.name() == "native" else None
    for bits, dtype in (4, "f4"), (2, "f8"), (3, "f2"), (8, bfloat16):
        yield from few_bits_cases.outcome(5003, bits, np.dtype(dtype), kernels, size=2)


@compares("delta_energies", is_serial=True)
def energies_of_samples():
    samples = drawn((3, 700), "f8")
    samples[1, 5], samples[0, 600] = np.nan, 1e200
    yield delta.energies(samples, np.arange(700) // 300 * 2, 6, 0.5)


@compares("delta_encode delta_combine delta_decode delta_apply")
def means_by_changes():
    for dtype in "f4", "f8":
        yield from delta_cases.outcome(2501, dtype)


@compares("tolerance_encode tolerance_decode", is_serial=True)  # the ring divides the blocks
def rounded_blocks():
    codec = _native if backend.name() == "native" else tolerance
    first, second = drawn((2, 1280), "f8")
    arrived, result = np.empty((2, 10 * tolerance.record_bytes(17)), "u1")
    codec.tolerance_encode(first, None, tolerance.Hop(0, 17), arrived)
    codec.tolerance_encode(second, arrived, tolerance.Hop(17, 17, 1e-4, 3), result)
    codec.tolerance_decode(result, 17, first)
    yield from (result, first)


@compares("zeros_pack zeros_unpack", is_serial=True)
def skipped_zeros():
    codec = _native if backend.name() == "native" else zero_codec
    data = np.maximum(drawn(2501, "f4"), 0).view("u1")
    message = np.frombuffer(codec.zeros_pack(data, 2 * data.size), "u1")
    codec.zeros_unpack(message, restored := np.ones_like(data))
    yield from (message, restored)


@compares("gossip_extrapolate gossip_publish gossip_pull")
def gossip():
    for bits, dtype in (4, "f4"), (4, "f8"), (0, "f4"):
        params, own, other, velocity = arrays = drawn((4, N), dtype)
        sent = np.zeros(few_bits.nbytes(N, 4), "u1")
        _gossip.extrapolate(params, velocity, 0.9)
        _gossip.publish(params, own, 0.7, bits, sent, velocity=velocity, momentum=0.8)
        _gossip.pull(params, own, bits, [(other, sent if bits else None, 1 / 3)] * 2, velocity)
        yield from (sent, arrays)


@compares("gossip_track gossip_settle")
def tracked_gossip():
    for bits, dtype in (4, "f4"), (4, "f8"), (0, "f4"), (2, "f4"), (3, "f8"), (8, "f4"):
        yield from map(np.copy, tracking_cases.results(N, bits, dtype))


@compares("block_select block_apply block_add block_pack block_unpack")
def periodic_synchronization():
    n, code = 33 * block_sync.BLOCK + 5, block_sync.Code(256, quantize.ValueType.TWO_BIT)
    arrays = block_sync.Arrays(*drawn((5, n)))
    selected, packed = np.zeros((2, code.nbytes(n)), "u1")
    yield block_sync.select(arrays, 0.25, code, selected, seed=7)
    positions, values = block_sync.unpack(selected, n, code)
    block_sync.pack(positions, values * 2, n, code, packed, seed=7)
    block_sync.apply(arrays, [selected, packed], code, block_sync.Rates(0.5, 0.7, 0.9, 0.3))
    block_sync.add(total := drawn(n), [selected, packed], code)
    yield from (selected, packed, positions, values, total, *arrays)


@compares("subspace_product subspace_total subspace_orthonormalize")
def linear_algebra():
    first, second = drawn((70, 129)), drawn((129, 531))
    if backend.name() == "reference":  # a stack of matrices takes the array code
        first, second = first[None], second[None]
    yield from (subspace.product(first, second), subspace.total(second))
    yield from subspace.orthonormalize(first[..., :12, :].copy())


def population(members=MEMBERS):
    """Return the members, their values, and the bounds."""
    rng, upper = np.random.default_rng(1), np.linspace(1, 5, DIMENSION)
    return rng.uniform(-upper, upper, (members, DIMENSION)), rng.random(members), (-upper, upper)


@compares("evaluate normals generation_key take_better")
def objectives():
    kernels, (x, f, _) = backend.implementation(), population()
    other, other_f = np.zeros_like(x), np.zeros_like(f)
    kernels.normals(kernels.generation_key(123, 4), other)
    for objective in range(4):
        kernels.evaluate(objective, x, f)
        yield f
    kernels.evaluate(3, 2 * other, other_f)
    kernels.take_better(x, f, other, other_f, False)
    yield from (x, f, other)


@compares("orthogonalize", is_serial=True)
def orthogonal_groups():
    z = population()[0][:150]
    backend.implementation().orthogonalize(z)
    yield z


@compares("finite_median mean_deviation", is_serial=True)
def statistics_of_a_generation():
    x, kernels = population()[0], backend.implementation()
    yield kernels.finite_median(np.where(x[:, 0] > 1, np.inf, x[:, 1]))
    yield kernels.mean_deviation(x, 16, np.linspace(1, 2, DIMENSION))


@compares(" ".join(cma_cases.KERNELS), is_serial=True)
def generations_of_cma_es():
    for is_diagonal in False, True:
        yield from cma_cases.generations(backend.implementation(), 43, 70, is_diagonal)


def run_of(kernel, *arguments):
    """Return the generations, the best point and its value."""
    best = np.zeros(DIMENSION), np.array([np.inf])
    return kernel(*arguments, (*best, -np.inf)), *best


STEPS = 1, 21, 3, 4  # of a run: the objective, the key, the first generation, and their number


@compares("de_trials de_control de_run")
def differential_evolution():
    kernels, (x, f, box) = backend.implementation(), population()
    own, control, trial = np.stack([f, f[::-1]]), np.zeros((2, MEMBERS)), np.zeros_like(x)
    kernels.de_control(5, (0.1, 0.1), own, control)
    for mutation in range(3):
        guides = np.arange(3, dtype="u4")
        kernels.de_trials(*box, mutation, x[:13] / 2, guides, *control, 77, x, trial)
        yield from (control, trial)
        state = [one[:12].copy() for one in (x, f + 1e9, x, f)]
        rates = [own[:, :12].copy() for _ in range(2)]
        yield from run_of(kernels.de_run, *box, mutation, *rates, (0.1, 0.1), *STEPS, *state)
        yield from state


@compares("swarm_move swarm_run")
def particle_swarm():
    kernels = backend.implementation()
    for members, neighbors in (MEMBERS, 3), (12, 3), (12, 0):
        x, f, box = population(members)
        near = np.random.default_rng(2).integers(members, size=(members, neighbors), dtype="u4")
        swarm = *box, near, 1.4 * box[1], (0.73, 1.5, 1.4), 0
        v, best_x, guide = drawn(x.shape, "f8"), x[::-1].copy(), np.zeros(members, "u4")
        kernels.swarm_move(*swarm, 9, best_x, f, x, v, guide)
        if members < MEMBERS:
            state = x, v, best_x, f + 1e9, f, guide
            yield from run_of(kernels.swarm_run, *swarm, *STEPS, *state)
        yield from (x, v, best_x, guide)


@compares("ga_parents ga_children ga_survive ga_run")
def genetic_algorithm():
    kernels = backend.implementation()
    polynomial, normal = ((0, 0.9, 15.0), (0, 0.2, 20.0)), ((1, 0.7, 0.5), (1, 0.2, 0.1))
    for members, operators in (2 * MEMBERS, polynomial), (12, polynomial), (12, normal):
        x, f, box = population(members)
        child, child_f, parents = np.zeros_like(x), f[::-1] / 2, np.zeros(members, "u4")
        scratch = np.zeros(2 * members, "u4"), np.zeros(2 * members)
        kernels.ga_parents(2, 3, f, parents)
        kernels.ga_children(*box, *operators, 5, x, parents, child)
        kernels.ga_survive(0, True, x, f, child, child_f, *scratch)
        if members < MEMBERS:
            state = x, (f := f + 1e9), child, child_f, parents, *scratch
            yield from run_of(kernels.ga_run, *box, 1, 2, True, *operators, *STEPS, *state)
        yield from (x, f, child)


def cities(n=30):
    points = np.random.default_rng(3).random((n, 2))
    distances = np.linalg.norm(points[:, None] - points, axis=2)
    return distances, np.argsort(distances, axis=1)[:, 1:6].astype("u4", order="C")


@compares("ant_tours propose_moves", is_serial=True)
def permutations():
    kernels, (distances, near) = backend.implementation(), cities()
    tours, trials = np.zeros((2, 6, 30), "u4")
    tags, moves = np.zeros(4099, "u4"), np.zeros(6, "u4")
    kernels.ant_tours(1 / (distances + 1e-3), near, 9, tours)
    kernels.propose_moves(tours[0], np.uint32(ORDER_MOVES), 7, tags, trials, moves)
    yield from (tours, trials, moves, tags)


def bytes_of(name, implementation):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PAROPT_BACKEND", implementation)
        backend.implementation.cache_clear()
        return [b"" if one is None else np.asarray(one).tobytes() for one in CASES[name].results()]


@pytest.fixture
def short_grain():
    before = _native.openmp_threads(), _native.entries_per_thread()
    _native.set_entries_per_thread(GRAIN)
    yield
    _native.stop_loop_trace()
    _native.set_openmp_threads(before[0])
    _native.set_entries_per_thread(before[1])


@pytest.fixture
def called(monkeypatch):
    """The names of the native functions that have been called."""
    names = set()

    def noting(name, kernel):
        def call(*arguments, **named):
            names.add(name)
            return kernel(*arguments, **named)

        return call

    for name in {name for case in CASES.values() for name in case.kernels}:
        monkeypatch.setattr(_native, name, noting(name, getattr(_native, name)))
    return names


@pytest.mark.parametrize("name", CASES)
def test_a_kernel_has_the_bits_of_its_reference(name, short_grain, called):
    case = CASES[name]
    expected = bytes_of(name, "reference")
    assert not called
    for threads in 1, 3:
        _native.set_openmp_threads(threads)
        _native.start_loop_trace()
        found = bytes_of(name, "native")
        pairs = enumerate(zip(found, expected, strict=True))
        assert [number for number, (one, other) in pairs if one != other] == [], threads
        assert max(_native.stop_loop_trace(), default=1) == (1 if case.is_serial else threads)
    assert set(case.kernels) <= called


def test_every_kernel_has_a_case():
    functions = {name for name, _ in inspect.getmembers(_native, inspect.isbuiltin)}
    compared = {name for case in CASES.values() for name in case.kernels}
    assert functions - compared == {*NO_KERNELS, *OF_ARRAY_LISTS, *OF_STEPS, *UNLIKE_ITS_REFERENCE}


def test_improved_tours_are_as_short_as_the_reference_and_alike_on_any_threads(short_grain):
    def improved(module, threads):
        _native.set_openmp_threads(threads)
        tours = np.tile(np.arange(30, dtype="u4"), (4, 1))
        module.improve_tours(distances, near, 5, 1, tours)
        return tours

    def length(tours):
        return distances[tours, np.roll(tours, 1, axis=1)].sum()

    distances, near = cities()
    np.testing.assert_array_equal(tours := improved(_native, 3), improved(_native, 1))
    assert length(tours) < 1.02 * length(improved(reference, 1))
