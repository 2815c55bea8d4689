"""A step is in order with the streams of all its arrays, and loses no check when they change."""

import cupy
import numpy as np
import pytest
from numba import cuda
from placed_ranks import placed

from paropt_hpc import Averager
from paropt_hpc.errors import DivergenceError
from paropt_hpc.kernels import device

pytestmark = pytest.mark.mpi(min_size=2)


@pytest.fixture(autouse=True)
def by_nccl(monkeypatch):
    monkeypatch.setenv("PAROPT_NCCL", "1")


def test_a_step_follows_work_of_cupy_on_an_array_of_ours(comm):
    ours, average = device.as_device(np.zeros(100, "f4")), Averager(comm)
    stream, alias = cupy.cuda.Stream(non_blocking=True), cupy.asarray(ours)
    for value in range(3):
        alias.fill(value)
        with stream:
            _, mean = average([cupy.ones(100, "f4"), ours])
        assert (device.as_host(mean) == value).all()


def test_gossip_follows_a_gradient_on_the_default_stream(world):
    gradient, stream = cuda.to_device(np.zeros(4096, "f4")), cupy.cuda.Stream(non_blocking=True)
    with stream:
        params, out = cupy.zeros(4096, "f4"), cupy.zeros(4096, "f4")
    with placed(world, world.rank) as comm:
        gossip, on_host = Averager(comm, method="gossip"), Averager(comm, method="gossip")
        for value in 1, 2, 3:
            expected = on_host.gradients(np.full(4096, value, "f4"), at=np.zeros(4096, "f4"))
            on_host(np.zeros(4096, "f4"))
            cupy.asarray(gradient).fill(value)
            with stream:
                gossip.gradients(gradient, at=params, out=out)
                np.testing.assert_array_equal(out.get(), expected)
                gossip(params, out=params)


@pytest.mark.ranks(2, only=True)
def test_gossip_finds_a_divergence_with_a_new_stream_in_each_step(world):
    rng, params = np.random.default_rng(world.rank), cupy.zeros(2048, "f4")
    streams = [cupy.cuda.Stream(non_blocking=True) for _ in range(90)]
    cupy.cuda.Device().synchronize()

    def train(gossip, params):
        for step, stream in enumerate(streams):
            with stream:
                gradient = cupy.asarray(rng.standard_normal(2048, "f4"))
                params -= 0.01 * gossip.gradients(gradient, at=params)
                if step >= 8:
                    params[:100] = np.nan
                gossip(params, out=params)
                stream.synchronize()

    with placed(world, world.rank) as comm, pytest.raises(DivergenceError):
        train(Averager(comm, method="gossip"), params)


@pytest.mark.filterwarnings("ignore:overflow encountered in cast")
def test_all_ranks_see_an_overflow_if_one_has_unpacked_on_the_host(world):
    rng = np.random.default_rng(world.rank)
    with placed(world, world.rank) as comm:
        here, there = Averager(comm, method="quantized"), Averager(comm, method="quantized")
        for step in range(6):
            arrays = [rng.normal(size=n).astype("f2") for n in (4096, 1024)]
            if step == 3:
                arrays = [rng.choice([65504, -60000], x.size).astype("f2") for x in arrays]
            moved = list(map(cupy.asarray, arrays))
            if step == 3 and world.rank == 1:
                moved[1] = arrays[1]
            for found, expected in zip(there(moved), here(arrays), strict=True):
                np.testing.assert_array_equal(cupy.asnumpy(found), expected)
