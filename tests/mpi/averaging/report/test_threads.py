"""A report names too many threads of BLAS."""

import numpy as np
import pytest

from paropt_hpc import Averager
from paropt_hpc.averaging.report import rank_record


@pytest.mark.parametrize("count", [1, 2])
def test_one_crowded_rank_is_named(comm, monkeypatch, count):
    limits = pytest.importorskip("threadpoolctl").threadpool_limits
    monkeypatch.setattr(rank_record, "cores_per_rank", lambda _: 1)
    average = Averager(comm)
    for _ in range(3):
        average(np.ones(10))
    with limits(count if comm.rank == comm.size - 1 else 1, "blas"):
        text = str(average.report())
    assert (f"BLAS threads can slow the steps: rank {comm.size - 1} has 2" in text) == (count == 2)


def test_the_first_crowded_rank_is_named_with_its_cores(comm, monkeypatch):
    first = comm.size // 2
    monkeypatch.setattr(rank_record, "cores_per_rank", lambda _: 3 + comm.rank)
    monkeypatch.setattr(
        rank_record, "blas_threads", lambda: 3 + comm.rank + 5 * (comm.rank >= first)
    )
    cores = 3 + first
    expected = (
        f"rank {first} has {cores + 5}, but cores for {cores}, so set OMP_NUM_THREADS={cores} "
    )
    assert expected in rank_record.crowding(comm)


@pytest.mark.parametrize(("requested", "is_named"), [(0, True), (1, False), (8, True)])
def test_a_binding_is_named_in_place_of_fewer_threads(comm, monkeypatch, requested, is_named):
    monkeypatch.setattr(
        rank_record, "binding_advice", lambda _: "bound" * (comm.rank == comm.size - 1)
    )
    monkeypatch.setattr(rank_record, "cores_per_rank", lambda _: 1)
    monkeypatch.setattr(rank_record, "requested_threads", lambda: requested)
    monkeypatch.setattr(rank_record, "blas_threads", lambda: 1)
    assert rank_record.crowding(comm) == "bound" * is_named
