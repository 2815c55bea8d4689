"""The named methods of `Averager` on the arrays of each library."""

import pickle
import sys
from functools import partial
from types import SimpleNamespace

import cupy
import numpy as np
import pytest
from numba import cuda
from placed_ranks import placed
from whole_step import PLAIN, step_of

from paropt_hpc import Averager
from paropt_hpc.averaging import methods
from paropt_hpc.errors import MessageError
from paropt_hpc.exchange.delta import buffers, reducer
from paropt_hpc.exchange.delta.reload_detection import ReloadDetector
from paropt_hpc.exchange.delta.thresholds import Thresholds
from paropt_hpc.exchange.topk import adaptive
from paropt_hpc.exchange.topk import sender as _bounded
from paropt_hpc.exchange.topk.adaptive import TrialPhases
from paropt_hpc.kernels import device
from paropt_hpc.kernels.gpu import topk_async

pytestmark = pytest.mark.mpi(min_size=2)

SIZES = 3, 4001, 0, 700, 130
METHODS = {name: {"method": name} for name in ("topk", "quantized", "gossip")} | {"plain": PLAIN}
EARLY = METHODS | {"topk": METHODS["topk"] | {"warmup_steps": 1}}


@pytest.fixture
def nodes(world, monkeypatch):
    monkeypatch.setenv("PAROPT_NCCL", "1")
    with placed(world, world.rank // 2 if world.size > 2 else world.rank) as comm:
        yield comm


class Tensor:
    """PyTorch cannot run here, so this wraps an array of CuPy."""

    is_cuda, is_cpu, is_meta, layout = True, False, False, "strided"

    def __init__(self, values):
        self.array = array = cupy.asarray(values)
        self.shape, self.dtype = array.shape, array.dtype.name
        self.__cuda_array_interface__ = array.__cuda_array_interface__
        self.device = SimpleNamespace(type="cuda", index=array.device.id)
        self.is_complex, self.is_contiguous = lambda: False, lambda: True
        self.detach, self.data_ptr = lambda: self, lambda: array.data.ptr
        self.get_device = lambda: array.device.id
        self.numel, self.element_size = lambda: array.size, lambda: array.itemsize

    def storage_offset(self):
        return 0


@pytest.fixture(params=[cupy.asarray, cuda.to_device, Tensor], ids=["cupy", "numba", "torch"])
def put(request, monkeypatch):
    if request.param is Tensor:
        torch = SimpleNamespace(Tensor=Tensor, nn=SimpleNamespace(Parameter=Tensor))
        torch.float32, torch.strided = "float32", "strided"
        torch.cuda = SimpleNamespace(is_initialized=lambda: True, is_current_stream_capturing=bool)
        torch.empty = lambda n, dtype, device: Tensor(cupy.empty(n, dtype))
        monkeypatch.setitem(sys.modules, "torch", torch)
    return request.param


def arrays(comm, step, dtype="f4", sizes=SIZES):
    """Return arrays in different units. Their sums are exact, as the start of gossip needs."""
    random = np.random.default_rng([comm.rank, step])
    return [(random.integers(-999, 999, n) * 2.0 ** -(n % 17)).astype(dtype) for n in sizes]


def assert_same(got, expected):
    np.testing.assert_equal(
        [device.as_host(x) if device.is_device(x) else x for x in got], expected
    )


@pytest.mark.parametrize("route", ["nccl", "aware"])
@pytest.mark.parametrize("method", METHODS)
def test_the_bits_of_the_host_without_crossing_it(
    method, route, put, nodes, counting, request, monkeypatch
):
    if route == "aware":
        request.getfixturevalue("aware_mpi")
        monkeypatch.setenv("PAROPT_NCCL", "0")
    here, there = (Averager(nodes, **EARLY[method]) for _ in range(2))
    for step in range(5 if method == "gossip" else 3):  # its first four steps are exact
        moved = [*map(put, given := arrays(nodes, step))]
        with counting() as counts:
            step_of(there, moved, out=moved)
        assert_same(moved, step_of(here, given))
    if counts:
        # This step of gossip copies 512 gradients and parameters, for its measurement.
        assert counts.to_host < 1024 + 4096 * (method == "gossip")
        assert counts.to_device < 1024 + 33_792 * (method == "gossip")  # their addresses
        assert (method, route) != ("plain", "nccl") or counts.waits <= 3


@pytest.mark.usefixtures("without_cupy")
@pytest.mark.parametrize("method", METHODS)
def test_numba_alone(method, nodes, monkeypatch):
    monkeypatch.setenv("PAROPT_NCCL", "0")
    here, there = (Averager(nodes, **METHODS[method]) for _ in range(2))
    for step in range(2):
        moved = [*map(cuda.to_device, given := arrays(nodes, step))]
        assert_same(step_of(there, moved), step_of(here, given))


@pytest.mark.parametrize(
    ("method", "gathering", "dtype"),
    [
        *((name, 4, "f4") for name in METHODS),
        ("topk", 1, "f4"),
        ("topk", 1, "f8"),
        ("topk", 4, "f2"),
    ],
)
def test_a_state_moves_between_host_and_gpu(method, gathering, dtype, nodes, monkeypatch):
    monkeypatch.setattr(_bounded, "MAX_GATHERING_NODES", gathering)
    monkeypatch.setattr(_bounded, "_MIN_SELECTED", 100)  # so that all ranks of a node send
    here, saved = Averager(nodes, **EARLY[method]), None
    for turn, put in enumerate([cupy.asarray, np.array, cupy.asarray]):
        average = Averager(nodes, **EARLY[method])
        if saved:
            average.load_state_dict(pickle.loads(saved))
        for step in 2 * turn, 2 * turn + 1:
            given = arrays(nodes, step, dtype)
            if (method, step, nodes.rank) == ("topk", 4, 1):
                given[1][7] = np.inf
            with cupy.cuda.Stream(non_blocking=True):
                assert_same(step_of(average, [*map(put, given)]), step_of(here, given))
        saved = pickle.dumps(average.state_dict())
    np.testing.assert_equal(pickle.loads(saved), here.state_dict())


@pytest.mark.parametrize("method", [None, "quantized"])
def test_a_state_in_fortran_order_moves_to_a_gpu(method, nodes, caplog):
    def matrix(step):
        return arrays(nodes, step, sizes=[4200])[0].reshape(60, 70)

    here, there = (Averager(nodes, method=method) for _ in range(2))
    here(first := np.asfortranarray(matrix(0)), out=first)
    there.load_state_dict(here.state_dict())
    moved = [cupy.asarray(matrix(1))]
    there(moved[0], out=moved[0])
    moved.append(there(cupy.asarray(matrix(2))))
    assert_same(moved, [here(matrix(1)), here(matrix(2))])
    assert there._engine.packing.is_on_host == ("not C-ordered" in caplog.text) == bool(method)


@pytest.mark.parametrize("method", METHODS)
def test_more_arrays_add_no_launch_or_copy(method, nodes, runtime):
    def items(sizes):
        average = Averager(nodes, **METHODS[method])
        moved = [*map(cupy.asarray, arrays(nodes, 0, sizes=sizes))]
        for _ in range(6 if method == "gossip" else 3):  # its first four probe each array
            with runtime.counted() as counts:
                step_of(average, moved)
        return counts.launches + counts.copies

    assert items([60] * 80) <= items([2388, 2412])


def test_padded_arrays_may_be_weighted_move_to_the_host_and_finish(nodes):
    here, there = (Averager(nodes, method="quantized") for _ in range(2))
    for step, put in enumerate([cupy.asarray, np.array, cupy.asarray]):
        moved, samples = [*map(put, given := arrays(nodes, step))], 1 + nodes.rank
        assert_same(there(moved, samples=samples), here(given, samples=samples))
    assert_same(there.finish(moved), here.finish(given))


def test_copies_go_and_return_as_on_the_host(nodes, monkeypatch):
    short = {"first_steps": 2, "period": 2, "window": 2, "steady_below": 1.2}
    monkeypatch.setattr(methods, "Thresholds", lambda **given: Thresholds(**short | given))
    here, there = (Averager(nodes, method="quantized") for _ in range(2))
    forms = []
    for step in range(8):
        given = arrays(nodes, min(step, 1), "f8", (4001, 100, 30))
        given[0][5] = np.inf if step == 5 else 0
        given[2] = given[2] if step > 6 else None
        assert_same(there([x if x is None else cupy.asarray(x) for x in given]), here(given))
        forms.append(there._method.sending.encoding)
    assert forms[:4] == ["changes", "quantized", "quantized", "changes"]


def test_top_k_is_tried_and_left_as_on_the_host(nodes, counting, monkeypatch):
    short = {"period": 2, "window": 2, "steady_below": 1.2}
    monkeypatch.setattr(methods, "Thresholds", lambda **given: Thresholds(**short | given))
    monkeypatch.setattr(
        adaptive, "TrialPhases", lambda **given: TrialPhases(**{"first_steps": 2} | given)
    )
    here, there = (Averager(nodes, method="topk") for _ in range(2))
    forms = []
    for step in range(7):
        moved = [*map(cupy.asarray, given := arrays(nodes, min(step, 3), "f4", (4001, 100, 700)))]
        with counting() as counts:
            there(moved, out=moved)
        assert_same(moved, here(given))
        if counts:
            assert not step or counts.to_host < given[0].nbytes
        forms.append(there._method.sending.encoding)
        if step == 3:
            np.testing.assert_equal(there.state_dict(), here.state_dict())
    assert forms == ["changes"] * 2 + ["topk"] * 3 + ["changes"] * 2


def test_one_full_gpu_gives_exact_means_until_the_arrays_show_noise(nodes, monkeypatch):
    if nodes.rank == 1:
        monkeypatch.setattr(buffers, "_LEFT_FREE", 10**8)
    average, exact = Averager(nodes, method="quantized"), Averager(nodes)
    for step in range(8):
        means = average([*map(cupy.asarray, given := arrays(nodes, step))])
        error = abs(means[1].get() - exact(given)[1]).max() / abs(given[1]).max()
        assert error < 1e-6 if step < 7 else 1e-3 < error < 0.5
        assert average._method.sending.encoding == ("dense" if step < 7 else "quantized")
        monkeypatch.setattr(buffers, "_LEFT_FREE", 4)
        average.load_state_dict(average.state_dict())
    assert "GPU's memory" in average._method.sending.reason


def test_copies_are_outside_the_pool_and_need_room_to_return(nodes, runtime, monkeypatch):
    short = {"first_steps": 2, "period": 2, "window": 2, "steady_below": 1.2}
    monkeypatch.setattr(methods, "Thresholds", lambda **given: Thresholds(**short | given))
    average, unpooled = Averager(nodes, method="quantized"), []
    for step in range(5):
        average(given := cupy.asarray(arrays(nodes, min(step, 1), sizes=[8192])[0]), out=given)
        unpooled.append(runtime.allocated() - cupy.get_default_memory_pool().total_bytes())
        monkeypatch.setattr(buffers, "_LEFT_FREE", 10**8)
    assert nodes.rank > 0 or unpooled[1] - unpooled[2] > 1.5 * given.nbytes
    assert "GPU's memory" in average._method.sending.reason


@pytest.mark.parametrize("method", ["quantized", "topk"])
@pytest.mark.parametrize("sizes", [(4001, 300, 130), (300, 4001, 130)], ids=["short", "long"])
def test_squares_get_their_exact_mean_as_on_the_host(method, sizes, nodes, monkeypatch):
    monkeypatch.setattr(
        methods, "Thresholds", lambda: Thresholds(first_steps=2, period=2, window=2)
    )
    monkeypatch.setattr(adaptive, "TrialPhases", lambda: TrialPhases(first_steps=2))
    here, there = (Averager(nodes, method=method) for _ in range(2))
    for step in range(4):
        given = arrays(nodes, step, sizes=sizes)
        given[1] = abs(given[1])
        assert_same(there([*map(cupy.asarray, given)]), means := here(given))
        if step:
            np.testing.assert_allclose(means[1], nodes.allreduce(given[1].copy(), "mean"), 1e-6)


def test_a_small_array_is_boosted_as_on_the_host(nodes):
    here, there = (Averager(nodes, density=0.1, hierarchical=True) for _ in range(2))
    for step in range(3):
        given = arrays(nodes, step, sizes=(4012, 305))
        assert_same(there([*map(cupy.asarray, given)]), means := here(given))
    assert means[1].any()


def test_turns_samples_and_a_float64_loss_work_as_on_the_host(nodes):
    here, there = (Averager(nodes, method="quantized") for _ in range(2))
    for step in range(3):
        first, second = arrays(nodes, step // 2, sizes=(4001, 300))
        given = [first**4, second * (step != 1), np.array([0.1])]
        samples = 1 + step * nodes.rank
        moved = [*map(cupy.asarray, given)]
        assert_same(there(moved, samples=samples), here(given, samples=samples))


@pytest.mark.parametrize("gathering", [4, 1])
def test_damaged_scales_are_an_error_on_all_ranks(gathering, nodes, monkeypatch):
    def damaging(*arguments):
        return partial(damaged, encode(*arguments))

    def damaged(results, totals):
        messages, nonfinite = results(totals)
        for message in messages:
            device.clear(message.data[8:10])
        return messages, nonfinite

    encode = topk_async.encode
    monkeypatch.setattr(_bounded, "MAX_GATHERING_NODES", gathering)
    if nodes.rank == 0:
        monkeypatch.setattr(topk_async, "encode", damaging)
    with pytest.raises(MessageError):
        Averager(nodes, method="topk", density=0.08)([*map(cupy.asarray, arrays(nodes, 0))])


@pytest.mark.parametrize("large", [0, 1], ids=["float16", "float32"])
def test_only_an_overflow_of_its_own_dtype_drops_a_step(large, nodes):
    here, there = (Averager(nodes, method="topk", warmup_steps=0) for _ in range(2))
    random = np.random.default_rng(1)
    for step in range(3):
        given = [random.uniform(-1, 1, 2100).astype(dtype) for dtype in ("f2", "f4")]
        if step == 1:
            given[large] *= (65_000, 1e6)[large]
        assert_same(there([*map(cupy.asarray, given)]), means := here(given))
        assert np.isinf(means[0]).any() == ((step, large) == (1, 0))


@pytest.mark.parametrize("method", ["quantized", "topk"])
@pytest.mark.parametrize("loading", ["all", "last"])
def test_a_jump_is_corrected_as_on_the_host(method, loading, nodes):
    sizes = 3, 4001, 130
    here, there = (Averager(nodes, method=method) for _ in range(2))
    first_rank = SimpleNamespace(rank=0)
    weights = arrays(first_rank, 0, sizes=sizes)
    for step in range(4):
        if step == 2 and (loading == "all" or nodes.rank == nodes.size - 1):
            weights = [
                x * (30 if loading == "all" else 1) for x in arrays(first_rank, 1, "f4", sizes)
            ]
        given = [
            x + y / 1024 for x, y in zip(weights, arrays(nodes, step, "f4", sizes), strict=True)
        ]
        moved = [*map(cupy.asarray, given)]
        assert_same(there(moved, out=moved), weights := here(given))
        exact = nodes.allreduce(given[1].copy(), "mean")
        assert np.linalg.norm(weights[1] - exact) < 2e-3 * np.linalg.norm(exact)
    np.testing.assert_equal(there.state_dict(), here.state_dict())


@pytest.mark.parametrize("method", ["quantized", "topk"])
def test_watching_for_jumps_adds_no_wait(method, nodes, runtime, monkeypatch):
    waits = []
    for watch in ReloadDetector, lambda *_, **__: None:
        monkeypatch.setattr(reducer, "ReloadDetector", watch)
        average = Averager(nodes, method=method)
        weights = cupy.asarray(arrays(SimpleNamespace(rank=0), 0, sizes=[4200])[0])
        for _ in range(4):
            with runtime.counted() as counts:
                average(weights, out=weights)
        waits.append(counts.waits)
    assert waits[0] == waits[1]


@pytest.mark.parametrize("method", ["quantized", "topk"])
def test_little_memory_stays_after_the_copies(method, nodes, runtime, monkeypatch):
    monkeypatch.setattr(
        methods, "Thresholds", lambda: Thresholds(first_steps=2, period=2, window=2)
    )
    monkeypatch.setattr(adaptive, "TrialPhases", lambda: TrialPhases(first_steps=2))
    pool = cupy.get_default_memory_pool()
    given = cupy.empty(1 << 16, "f4")
    pool.free_all_blocks()
    average, before = Averager(nodes, method=method), runtime.allocated()
    for step in range(4):
        given.set(arrays(nodes, step, sizes=[given.size])[0])
        average(given, out=given)
    assert average._method.sending.encoding == method
    assert pool.free_bytes() < {"quantized": 0.1, "topk": 0.7}[method] * given.nbytes
    assert method == "topk" or runtime.allocated() - before < given.nbytes
