"""An `Averager` packs arrays on a GPU by one kernel, on their GPU and in order on their streams."""

from types import SimpleNamespace
from unittest.mock import Mock

import cupy
import numpy as np
import pytest
from numba import cuda

from paropt_hpc import Averager, Checkpointer
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels import device

pytestmark = pytest.mark.mpi

METHODS = [{}, {"density": 0.05}, {"bits": 4}, {"topology": "ring"}]
FORMS = [((70, 64), "f4"), ((0, 3), "f4"), ((65,), "f2"), ((), "f4")]


def drawn(seed, forms=FORMS):
    """Return multiples of 12, whose mean is exact in any order."""
    random = np.random.default_rng(seed)
    return [np.array(12 * random.integers(-99, 99, shape), dtype) for shape, dtype in forms]


def assert_same(results, expected):
    for one, other in zip(results, expected, strict=True):
        found = device.as_host(one) if device.is_device(one) else one
        np.testing.assert_allclose(found, other, rtol=1e-6, atol=1e-4, strict=True)


@pytest.mark.parametrize("in_place", [False, True])
def test_many_arrays_cost_the_waits_of_one_and_two_kernels(comm, runtime, in_place):
    def counted(count):
        arrays = list(map(cupy.asarray, drawn(comm.rank, count * [(14800 // count, "f4")])))
        average = Averager(comm)
        for _ in range(3):  # the pool repeats its addresses
            average(arrays)
        with runtime.counted() as counts:
            average(arrays, out=arrays if in_place else None)
            assert not runtime.pending()
        return counts

    one, many = counted(1), counted(148)
    assert many.waits == one.waits
    assert many.launches - one.launches == 2
    assert many.pointer_queries <= one.pointer_queries + 2


@pytest.mark.mpi(min_size=2)
def test_a_top_k_mean_of_many_arrays_waits_five_times(comm, runtime):
    arrays = list(map(cupy.asarray, drawn(comm.rank, 148 * [(100, "f4")])))
    average = Averager(comm, density=0.01)
    for _ in range(2):  # these calls also compare the magnitudes of the arrays
        average(arrays)
    with runtime.counted() as counts:
        average(arrays, out=arrays)
    assert counts.waits <= 5


@pytest.mark.parametrize("options", METHODS, ids=str)
@pytest.mark.parametrize("library", ["cupy", "numba", "numba alone"])
def test_any_shapes_and_floats_give_the_results_of_the_host(comm, request, options, library):
    if library == "numba alone":
        request.getfixturevalue("without_cupy")
    here, there = Averager(comm, **options), Averager(comm, **options)
    for step in range(2):
        arrays = drawn([comm.rank, step])
        moved = list(map(cupy.asarray if library == "cupy" else cuda.to_device, arrays))
        results = there(moved, out=moved if step else None)
        assert list(map(type, results)) == list(map(type, moved))
        assert_same(results, here(arrays))


@pytest.mark.parametrize("options", METHODS, ids=str)
def test_each_array_may_have_a_stream_of_its_own(comm, options):
    arrays, streams, exported = drawn(comm.rank, 3 * [((50, 40), "f4")]), [], []
    here, there = Averager(comm, **options), Averager(comm, **options)
    assert_same(there(sources := list(map(cupy.asarray, arrays))), here(arrays))
    copies = list(map(cupy.zeros_like, sources))
    cupy.cuda.Device().synchronize()
    for source, copy in zip(sources, copies, strict=True):
        with cupy.cuda.Stream(non_blocking=True) as stream:
            copy[...] = source
            exported.append(SimpleNamespace(__cuda_array_interface__=copy.__cuda_array_interface__))
        streams.append(stream)
    there(exported, out=exported)
    assert_same(exported, expected := here(arrays))
    assert_same(there(exported), here(expected))


@pytest.mark.parametrize("options", METHODS, ids=str)
@pytest.mark.parametrize("step_on_host", [0, 1])
def test_one_rank_may_pass_arrays_of_the_host(comm, options, step_on_host):
    here, there = Averager(comm, **options), Averager(comm, **options)
    for step in range(2):
        arrays = drawn([comm.rank, step])
        stays = (comm.rank, step) == (0, step_on_host)
        assert_same(there(arrays if stays else list(map(cupy.asarray, arrays))), here(arrays))


@pytest.mark.parametrize("state", ["0", "1"])
def test_a_subclass_keeps_its_class(comm, monkeypatch, state):
    monkeypatch.setenv("PAROPT_GPU_STATE", state)
    weights = type("Weights", (cupy.ndarray,), {})
    mean = Averager(comm)(cupy.asarray(matrix := drawn(comm.rank)[0]).view(type=weights))
    assert type(mean) is weights
    assert_same([mean], [Averager(comm)(matrix)])


@pytest.mark.parametrize("options", METHODS[:3], ids=str)
@pytest.mark.parametrize("put", [cupy.asarray, cuda.to_device])
def test_samples_complex_numbers_and_missing_arrays(comm, options, put):
    here, there = Averager(comm, **options), Averager(comm, **options)
    for step in range(2):
        arrays = drawn([comm.rank, step], [(4099, "f4"), ((3, 5), "c8"), (7, "f4")])
        if step == 0 or comm.rank == 1:
            arrays[-1] = None
        moved, samples = [one if one is None else put(one) for one in arrays], int(comm.rank != 1)
        results, expected = there(moved, samples=samples), here(arrays, samples=samples)
        assert_same(results[: 2 + step], expected[: 2 + step])


@pytest.mark.parametrize("options", METHODS, ids=str)
def test_like_names_the_gpu_of_a_rank_without_arrays(comm, options, own_gpu):
    arrays = drawn(comm.rank, [(4099, "f4"), ((3, 5), "c8")])
    moved = list(map(cupy.asarray, arrays))
    with device.on((own_gpu + 1) % device.count()):
        here, there = (Averager(comm, like=like, **options) for like in (arrays, moved))
        if comm.rank == 1:
            arrays = moved = [None, None]
        results = there(moved)
    assert_same(results, here(arrays))
    assert [one.device.id for one in results] == 2 * [own_gpu]


@pytest.mark.parametrize("options", [*METHODS[1:], {"bits": 1}], ids=str)
def test_a_state_moves_between_cpu_and_gpu(comm, options):
    here, state = Averager(comm, **options), Averager(comm, **options).state_dict()
    for step, put in enumerate([np.array, cupy.asarray, np.array]):
        arrays, moving = drawn([comm.rank, step]), Averager(comm, **options)
        moving.load_state_dict(state)
        assert_same(moving(list(map(put, arrays))), here(arrays))
        state = moving.state_dict()


def test_gossip_needs_no_room_in_the_pool_of_cupy(comm):
    arrays, pool = drawn(comm.rank), cupy.cuda.MemoryPool()
    moved = list(map(cupy.asarray, arrays))
    pool.set_limit(1024)
    with cupy.cuda.using_allocator(pool.malloc):
        Averager(comm, topology="ring", bits=4)(moved, out=moved)
    assert_same(moved, Averager(comm, topology="ring", bits=4)(arrays))


def test_arrays_pass_through_the_host_if_our_kernels_do_not_run(comm, monkeypatch, caplog):
    monkeypatch.setattr(
        device.required(), "keep_finite", Mock(side_effect=RuntimeError("no image"))
    )
    monkeypatch.delattr(device.required(), "pack")
    arrays = drawn(comm.rank)
    assert_same(Averager(comm)(list(map(cupy.asarray, arrays))), Averager(comm)(arrays))
    assert ("our kernels do not run (no image)" in caplog.text) == (comm.rank == 0)


def test_out_may_overlap_the_array(comm):
    (values,) = drawn(comm.rank, [(9000, "f4")])
    moved = cupy.asarray(values)
    assert_same([Averager(comm)(moved[:-7], out=moved[7:])], [Averager(comm)(values[:-7])])


def test_a_wrong_variable_on_one_rank_is_refused_on_all(comm, monkeypatch):
    monkeypatch.setenv("PAROPT_GPU_STATE", "" if comm.rank else "cpu")
    with pytest.raises(ConfigError, match="PAROPT_GPU_STATE must be 0 or 1, got 'cpu'"):
        Averager(comm)(cupy.zeros(5))


def test_a_checkpoint_returns_to_the_gpu(comm, folder):
    def state(seed):
        arrays = drawn(seed, [*FORMS, ((3, 2), "i8")])
        return [*map(cupy.asarray, arrays), cuda.to_device(arrays[0])], [*arrays, arrays[0]]

    checkpointer = Checkpointer(folder, average := Averager(comm, density=0.05))
    saved, expected = state(comm.rank)
    average(saved[0])
    checkpointer.save(saved)
    mean = average(saved[0]).get()
    found = checkpointer.restore(state(9)[0])
    checkpointer.close()
    assert list(map(type, found)) == list(map(type, saved))
    assert_same([*found, average(found[0])], [*expected, mean])
