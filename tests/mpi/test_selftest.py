"""The closed forms of the self-test are the results of the collectives."""

import pytest

from paropt_hpc.cluster import selftest

pytestmark = pytest.mark.mpi


def test_all_checks_pass_also_with_gossip_in_groups(comm, monkeypatch):
    monkeypatch.setattr(selftest, "SIZES", (0, 200))
    monkeypatch.setattr(selftest, "_MAX_GRAPH", max(1, comm.size - 1))
    faults = {one.name: one.fault for one in selftest.run_selftest(comm)}
    assert not any(faults.values()), faults
    assert {f"allreduce {name}" for name in comm.shape.algorithms()} <= faults.keys()
