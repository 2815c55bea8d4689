"""Arrays on a GPU are rounded where they pass through the host, and are exact elsewhere."""

import cupy
import pytest
from tolerance_cases import broken_rules, rows_of

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.gpu import aware_mpi, staging

pytestmark = pytest.mark.mpi(min_size=2)


@pytest.mark.parametrize("is_staged", [True, False])
def test_the_route_decides(world, monkeypatch, request, is_staged):
    monkeypatch.setattr(staging, "STAGE_BYTES", 2**16 * world.size)
    monkeypatch.setenv("PAROPT_NCCL", "0")
    monkeypatch.setenv(aware_mpi.VARIABLE, "0")
    if not is_staged:
        request.getfixturevalue("aware_mpi")
    # The second array's blocks differ by magnitudes, and one of them lies in two segments.
    given = [rows_of("noise", world.size, 1001), rows_of("whole range", world.size, 40_000)]
    own = [cupy.array(rows[world.rank]) for rows in given]
    with Communicator(world, node_size=1) as comm:
        found = Averager(comm, rtol=1e-3)(own)
        found.append(comm.allreduce(own[1].copy(), "mean", rtol=1e-3))
        comm.iallreduce(own[1], "mean", rtol=1e-3).wait()
    for mean, rows in zip([*found, own[1]], [*given, given[1], given[1]], strict=True):
        assert broken_rules(mean.get(), rows, 1e-3, world.size) == []
        assert broken_rules(mean.get(), rows, 0, world.size) == ["the bound"] * is_staged
