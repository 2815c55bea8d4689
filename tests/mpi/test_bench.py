"""All ranks of `paropt bench` measure the same cases."""

import pytest

from paropt_hpc.comm import world
from paropt_hpc.experiments.bench.run import run_bench

pytestmark = pytest.mark.mpi


def test_all_ranks_have_the_times_of_the_slowest():
    with world() as comm:
        rows = run_bench(comm, 1e-9).rows
        assert len({*comm.gather_texts(str([row.median_s for row in rows]))}) == 1
    reductions = {row.candidate for row in rows if "all-reduce" in row.case}
    assert reductions == ({"ring", "auto", "MPI"} if comm.size > 1 else set())
    for row in rows:
        if row.work in ("all-reduce", "sparse sum"):
            assert row.bus_bandwidth == pytest.approx((2 - 2 / comm.size) * 8 / row.median_s)
