"""The estimate of an exact sum's bytes, beside what the sum then sends."""

from functools import partial

import numpy as np
import pytest
from placed_ranks import counted, placed

from paropt_hpc.comm._zero_estimate import sample_of, sent_share
from paropt_hpc.comm.core import _duplex
from paropt_hpc.comm.core._network import Network

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, 3, gate=(4,))]


@pytest.fixture
def network(monkeypatch):
    monkeypatch.delenv("PAROPT_SKIP_ZEROS", raising=False)

    def assume(*, is_fabric):
        monkeypatch.setattr(_duplex, "assumed_network", lambda: Network(is_fabric, "it is planted"))

    assume(is_fabric=False)
    return assume


def terms(rank, n):
    rng = np.random.default_rng(rank)
    noise, rows = rng.uniform(1, 2, n), np.repeat(rng.random(n // 64), 64)
    return {
        "dense": noise,
        "a tenth of zeros": noise * (rng.random(n) < 0.9),
        "negative zeros": -(noise * (rows < 0.01)).astype("f4"),
        "entries": noise * (rng.random(n) < 0.1),
        "few rows": noise * (rows < 0.01),
        "many rows": noise * (rows < 0.2),
        "one column": noise * (np.arange(n) % 16 == 0),
        "a dense layer, then rows": noise * ((np.arange(n) < n // 8) | (rows < 0.01)),
    }


def shares(world, comm, x):
    """Return the estimate, and the real bytes over those of a dense vector."""
    estimate = sent_share(comm, [sample_of(x, seed) for seed in range(3)])
    sent, dense = (
        world.allreduce(counted(partial(comm.allreduce, one))["sent"])
        for one in (x, np.full_like(x, 0.1))
    )
    return estimate, sent / dense


@pytest.mark.parametrize("is_fabric", [False, True])
@pytest.mark.parametrize("per_node", [1, pytest.param(2, marks=pytest.mark.mpi(min_size=3))])
@pytest.mark.parametrize("dtype", ["f4", "f8", "f2"])
def test_it_is_near_the_real_bytes(world, report_faults, network, is_fabric, per_node, dtype):
    network(is_fabric=is_fabric)
    faults = []
    with placed(world, world.rank // per_node) as comm:
        for name, x in terms(world.rank, 1 << 18).items():
            estimate, real = shares(world, comm, x.astype(dtype))
            is_near = estimate == 1 if real == 1 else 0.75 < estimate / real < 1.3
            faults += [f"{name}: {estimate:.3f}, but {real:.3f}"] * (not is_near)
    report_faults(faults)


@pytest.mark.parametrize("n", [0, 100, 1000])
def test_a_short_vector_travels_whole(world, network, n):
    with placed(world, world.rank) as comm:
        assert sent_share(comm, [sample_of(np.zeros(n), 0)]) == 1


@pytest.mark.parametrize("reason", ["", "switched off", "no sample", "one node", "reference"])
def test_one_rank_that_skips_nothing_decides(world, network, monkeypatch, reason):
    is_odd_one = world.rank == 1
    if is_odd_one and reason == "switched off":
        monkeypatch.setenv("PAROPT_SKIP_ZEROS", "0")
    samples = [] if is_odd_one and reason == "no sample" else [sample_of(np.zeros(1 << 16), 0)]
    backend = "reference" if reason == "reference" else None
    with placed(world, 0 if reason == "one node" else world.rank, backend=backend) as comm:
        share = sent_share(comm, samples)
    assert share == 1 if reason else share < 0.01
