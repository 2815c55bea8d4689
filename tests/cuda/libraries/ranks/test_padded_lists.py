"""Gossip and the first phase of Top-k get their gaps from the copy that packs a list."""

from contextlib import nullcontext

import cupy
import numpy as np
import pytest
from placed_ranks import placed
from whole_step import PLAIN, step_of

from paropt_hpc import Averager
from paropt_hpc.errors import DivergenceError

pytestmark = [pytest.mark.mpi(min_size=2)]
pytestmark += [pytest.mark.ranks(2, gate=(3, 4))]

FORMS = [(1500, "f4"), (0, "f4"), ((), "f4"), (2304, "f2"), (70, "f4"), ((25, 41), "f4")]
SHARING = [(2100, "f4"), *[(3, "f4")] * 300, (2100, "f4")]  # too many for blocks of their own
WIDE = [(3000, "f8"), (33, "f4"), (1500, "f8")]


@pytest.fixture(autouse=True)
def by_nccl(monkeypatch):
    monkeypatch.setenv("PAROPT_NCCL", "1")


def noise(comm, step, forms):
    """Return sixteenths, whose dense mean is nearly the same in any order."""
    rng = np.random.default_rng([comm.rank, step])
    return [np.asarray(np.round(16 * rng.standard_normal(n)) / 16, dtype) for n, dtype in forms]


def assert_same(found, expected):
    for one, other in zip(found, expected, strict=True):
        np.testing.assert_array_equal(cupy.asnumpy(one), other)


def started(comm, steps, forms, **options):
    """Return two Averagers with the state of so many steps on the host."""
    on_gpu, on_host = Averager(comm, **options), Averager(comm, **options)
    for step in range(steps):
        step_of(on_host, arrays := noise(comm, step, forms), out=arrays)
    on_gpu.load_state_dict(on_host.state_dict())
    return on_gpu, on_host


@pytest.mark.parametrize("forms", [FORMS, SHARING, WIDE], ids=["float32", "sharing", "float64"])
@pytest.mark.parametrize("options", [{}, {"bits": 2}, {"overlap": True}], ids=str)
@pytest.mark.parametrize("way", [{"method": "gossip"}, PLAIN], ids=["tracked", "plain"])
def test_gossip_has_the_bits_of_the_host(way, options, forms, world):
    with placed(world, world.rank * 2 // world.size) as comm:
        on_gpu, on_host = started(comm, 1, forms, **way | options)
        for step in range(1, 6):
            arrays = noise(comm, step, forms)
            given = list(map(cupy.asarray, arrays))
            if step == 2 and comm.rank == 1:  # this rank packs on the host
                given[0] = arrays[0]
            assert_same(step_of(on_gpu, given), step_of(on_host, arrays))
        found, expected = (one.state_dict() for one in (on_gpu, on_host))
        np.testing.assert_equal(found | {"options": ""}, expected | {"options": ""})
        for found, expected in zip(on_gpu.finish(given), on_host.finish(arrays), strict=True):
            np.testing.assert_allclose(found.get(), expected, atol=1e-6)


@pytest.mark.parametrize("bad", [None, np.nan, np.inf])
def test_top_k_has_the_bits_of_the_host_before_and_in_its_try(bad, world):
    with placed(world, world.rank * 2 // world.size) as comm:
        on_gpu, on_host = started(comm, 28, FORMS, method="topk")
        for step in range(28, 38):
            arrays = noise(comm, step, FORMS)
            if bad is not None and (step, comm.rank) == (29, 1):
                arrays[-1][3, 3] = bad
            weight = {"samples": 1 + comm.rank} if step == 31 else {}
            assert_same(
                on_gpu(list(map(cupy.asarray, arrays)), **weight), on_host(arrays, **weight)
            )
            if step == 30:
                exact = on_gpu.finish(list(map(cupy.asarray, arrays)))
                np.testing.assert_allclose(exact[0].get(), on_host.finish(arrays)[0], atol=1e-6)
        assert on_gpu.report().form == "topk"


@pytest.mark.parametrize("array", [-2, -1], ids=["metric", "parameter"])
def test_gossip_tells_an_overflow_from_a_metric(array, world):
    forms = [(9001, "f4"), *[(17, "f4")] * 20, (16, "f4"), (4100, "f4")]
    with placed(world, world.rank * 2 // world.size) as comm:
        gossip = Averager(comm, method="gossip")
        step_of(gossip, list(map(cupy.asarray, arrays := noise(comm, 0, forms))))
        arrays[array][-1] = np.nan
        with pytest.raises(DivergenceError) if array == -1 else nullcontext():
            gossip.finish(list(map(cupy.asarray, arrays)))
