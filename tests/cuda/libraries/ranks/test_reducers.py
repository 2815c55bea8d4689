"""Means of CuPy's arrays are those of the host, also from a state that the host has saved."""

from copy import deepcopy

import cupy
import numpy as np
import placed_ranks
import pytest

from paropt_hpc import Averager
from paropt_hpc.compress import TopK
from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange import FewBits
from paropt_hpc.exchange.topk import sender as _bounded
from paropt_hpc.exchange.topk.sparse_exchange import SparseConfig
from paropt_hpc.kernels.arrays import placed, to_host

pytestmark = pytest.mark.mpi

SHAPES = [(96, 128), (96,), (2, 64, 80), (7,)]
N = 96 * 129 + 2 * 64 * 80 + 7
GOSSIP = [{"topology": "ring"}, {"topology": "mesh", "bits": 4, "overlap": True}]
METHODS = [{}, {"density": 0.05}, {"bits": 4}, {"bits": 2}, {"bits": 1}, *GOSSIP]
LAYOUTS = {
    "pairs": lambda rank: rank // 2,
    "round-robin": lambda rank: rank % 2,
    "unequal": lambda rank: int(rank > 0),
    "single": lambda rank: 0,
}


def on_nodes(world, layout):
    return placed_ranks.placed(world, LAYOUTS[layout](world.rank))


def drawn(rank, step, shape):
    return np.random.default_rng([rank, step]).standard_normal(shape, np.float32)


def started(exchange, xp=np, state=None):
    exchange.start(N, np.dtype(np.float32), xp)
    if state:
        exchange.load_state_dict(placed(deepcopy(state), xp.asarray))
    return exchange


def means(exchange, gradients, xp=np):
    found = [xp.array(gradient) for gradient in gradients]
    for gradient in found:
        assert exchange.finish(gradient, check=True)
    return np.array([to_host(one) for one in found])


@pytest.mark.mpi(min_size=3)
@pytest.mark.parametrize("bits", [1, 2])
@pytest.mark.parametrize("layout", ["pairs", "round-robin", "unequal"])
def test_few_bits_on_nodes(world, layout, bits):
    first, *later = (drawn(world.rank, step, N) for step in range(3))
    with on_nodes(world, layout) as comm:
        here, there = (FewBits(comm, bits, start_steps=2) for _ in range(2))
        here.shapes = there.shapes = SHAPES
        means(started(here), [first])
        started(there, cupy, here.state_dict())
        assert np.array_equal(means(here, later), means(there, later, cupy))


@pytest.mark.mpi(min_size=3)
@pytest.mark.parametrize("layout", ["pairs", "unequal", "single"])
def test_top_k_on_nodes(world, layout):
    first, *later = (drawn(world.rank, step, N) for step in range(3))
    later[0][-N // 13 :] *= 100  # all large entries at either end
    later[1][: N // 13] *= 100
    config = SparseConfig(hierarchical=True)
    with on_nodes(world, "unequal") as before, on_nodes(world, layout) as comm:
        means(saved := started(config.build(before, TopK(0.05))), [first])
        here, there = (
            means(started(config.build(comm, TopK(0.05)), xp, saved.state_dict()), later, xp)
            for xp in (np, cupy)
        )
    np.testing.assert_allclose(here, there, atol=1e-4)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    ("layout", "gathering", "dtype", "bits"),
    [("round-robin", 4, "f4", 2), ("round-robin", 1, "f8", 4), ("unequal", 1, "f4", 8)],
)
def test_top_k_with_bits_equals_the_native_step(world, monkeypatch, layout, gathering, dtype, bits):
    monkeypatch.setattr(_bounded, "MAX_GATHERING_NODES", gathering)
    options = {"density": 0.1, "bits": bits, "warmup_steps": 1, "hierarchical": True}
    with on_nodes(world, layout) as comm:
        here, there = Averager(comm, **options), Averager(comm, **options)
        for step in range(3):
            gradient = drawn(world.rank, step, N).astype(dtype) * step
            assert np.array_equal(there(cupy.asarray(gradient)).get(), here(gradient))
            there.load_state_dict(there.state_dict())


@pytest.mark.parametrize("dtype", ["f4", "f2"])
@pytest.mark.parametrize("options", METHODS, ids=str)
def test_averager(comm, options, dtype):
    here, there = Averager(comm, **options), Averager(comm, **options)
    for step in range(3):
        arrays = [drawn(comm.rank, step, shape).astype(dtype) for shape in [(70, 64), (64,)]]
        moved = list(map(cupy.asarray, arrays))
        result = there(moved, out=moved if step == 1 else None)
        for one, expected in zip(result, here(arrays), strict=True):
            assert (one.shape, one.dtype) == (expected.shape, expected.dtype)
            np.testing.assert_allclose(one.get(), expected, atol=1e-6)
        there.load_state_dict(there.state_dict())
    here.finish(arrays)
    with pytest.raises(ConfigError, match=r"arrays\[0\] is on a GPU and must be C-contiguous"):
        there([moved[0][:, ::2], moved[1]])


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    "options", [{"density": 0.04, "bits": 2}, {"density": 0.04}, {"bits": 2}], ids=str
)
def test_bad_steps_are_kept_out_as_on_the_host(comm, options):
    here, there = Averager(comm, **options), Averager(comm, **options)
    for step, gradient in enumerate(np.random.default_rng(comm.rank).random((5, 4200), "f4")):
        if step % 2 and comm.rank == 1:
            gradient *= 1e4
            gradient[7] = np.inf
        np.testing.assert_array_equal(mean := there(cupy.asarray(gradient)).get(), here(gradient))
        assert step % 2 or abs(mean).max() < 10
