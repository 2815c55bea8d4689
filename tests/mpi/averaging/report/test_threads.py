"""A report names too many threads of BLAS."""

import numpy as np
import pytest

from paropt_hpc import Averager
from paropt_hpc.averaging.report import threads


@pytest.mark.parametrize("count", [1, 2])
def test_one_crowded_rank_is_named(comm, monkeypatch, count):
    limits = pytest.importorskip("threadpoolctl").threadpool_limits
    monkeypatch.setattr(threads, "cores_per_rank", lambda _: 1)
    average = Averager(comm)
    for _ in range(3):
        average(np.ones(10))
    with limits(count if comm.rank == comm.size - 1 else 1, "blas"):
        text = str(average.report())
    assert (f"BLAS threads can slow the steps: rank {comm.size - 1} has 2" in text) == (count == 2)
