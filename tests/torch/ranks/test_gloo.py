"""The communicator over gloo gives the results of the one over MPI."""

import time
from datetime import timedelta

import ml_dtypes
import numpy as np
import pytest
import torch.distributed as dist

from paropt_hpc.compress import TopK
from paropt_hpc.errors import CollectiveTimeout, ConfigError, RankFailed
from paropt_hpc.exchange import Sparse
from paropt_hpc.torch.connection import connect
from paropt_hpc.torch.gloo import GlooCommunicator, connecting


@pytest.fixture
def gloo(folder, rank, size):
    return GlooCommunicator(dist.FileStore(f"{folder}/store"), rank, size, 60)


@pytest.fixture
def mpi():
    return connect().comm


def test_mpi_is_used_where_it_has_started_the_ranks():
    assert not isinstance(connect(dist.new_group(backend="gloo")).comm, GlooCommunicator)
    first = dist.new_group([0], backend="gloo")
    if dist.get_rank() == 0:
        assert not isinstance(connect(first).comm, GlooCommunicator)
    dist.barrier(dist.new_group(backend="gloo"))  # torch's count of groups is still in step


def test_an_emulated_link_makes_each_rank_a_node(monkeypatch, request, size):
    monkeypatch.setenv("PAROPT_LINK", "100Mbit,5ms")
    gloo = request.getfixturevalue("gloo")
    gloo.allreduce(ones := np.ones(1))
    assert ones[0] == gloo.shape.nodes == size


def test_reductions_have_the_same_bits(gloo, mpi, rank):
    cases = [("auto", dtype) for dtype in (np.float32, np.float64, np.float16, ml_dtypes.bfloat16)]
    for algorithm, dtype in [*cases, ("ring", np.float32), ("recursive_doubling", np.float32)]:
        for n, op in (0, "sum"), (1, "max"), (1001, "mean"):
            given = np.random.default_rng(rank).normal(size=n).astype(dtype)
            expected = np.empty_like(given)
            mpi.allreduce(given, op, algorithm, expected)
            gloo.allreduce(given, op, algorithm)
            assert given.tobytes() == expected.tobytes(), (algorithm, dtype, n)


def test_sparse_sums_have_the_same_bits(gloo, mpi, rank):
    for scheme in "auto", "allgather", "split", "reselect", "dense":
        gradients = np.tile(np.random.default_rng(rank).normal(size=5000), (2, 1))
        for comm, gradient in zip((gloo, mpi), gradients, strict=True):
            exchange = Sparse(comm, TopK(0.3), scheme)
            exchange.start(gradient.size, gradient.dtype)
            exchange.finish(gradient)
        np.testing.assert_array_equal(*gradients, err_msg=scheme)


def test_broadcast_and_split(gloo, rank, size):
    for n in 0, 1, 1001:
        data = (np.arange(n) + rank).astype(np.uint8)
        gloo.broadcast(data, size - 1)
        np.testing.assert_array_equal(data, (np.arange(n) + size - 1) % 256)
    for _ in range(2):  # the store still has the addresses of the first
        part = gloo.split(rank // 2, -rank)
        members = [other for other in reversed(range(size)) if other // 2 == rank // 2]
        assert part.gather_scalars(rank).tolist() == members


def test_errors_reach_all_ranks(gloo, rank, size):
    with pytest.raises(ZeroDivisionError), gloo.raise_on_all_ranks():
        divmod(1, size - 1 - rank)
    with pytest.raises(ConfigError, match="mpiexec"):
        gloo.isend(np.zeros(1), 0)


@pytest.mark.medium
def test_gloo_may_connect_where_probes_fail_and_keeps_its_timeout(monkeypatch, request, rank, size):
    monkeypatch.setattr(connecting, "network_stack", lambda: str(rank))
    monkeypatch.setattr(connecting, "candidates", list)
    monkeypatch.setattr(connecting, "_BRIEFLY", timedelta(seconds=2))
    gloo = request.getfixturevalue("gloo")
    time.sleep(2.5 * (rank == 0))
    assert gloo.gather_scalars(rank).tolist() == list(range(size))


@pytest.mark.mpi(min_size=2)
def test_a_wrong_interface_on_one_rank_is_an_error_on_all_and_can_be_corrected(folder, rank, size):
    store = dist.FileStore(f"{folder}/store")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GLOO_SOCKET_IFNAME", "missing0" if rank == 1 else "lo")
        with pytest.raises(RankFailed, match="rank 1 cannot listen on missing0"):
            GlooCommunicator(store, rank, size, 60)
    assert GlooCommunicator(store, rank, size, 60).gather_scalars(1).sum() == size


def test_a_missing_rank_is_named(gloo, rank, size):
    gloo.timeout = 0.05
    dist.barrier()
    if rank == 1:
        with pytest.raises(CollectiveTimeout, match=f"for rank {2 % size};"):
            gloo.barrier()
    dist.barrier()


def test_a_rank_that_gives_up_ends_the_waits(gloo, rank):
    dist.barrier()
    if rank == 0:
        gloo.interrupt("it has ended")
    else:
        with pytest.raises(RankFailed, match="has ended"):
            gloo.barrier()
    dist.barrier()
