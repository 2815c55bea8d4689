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


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("title", ["2-bit Top-k", "exact gossip"])
def test_a_method_that_differs_from_its_reference_on_one_rank_is_named(comm, monkeypatch, title):
    def averaged(method, on, copy):
        return right(method, on, copy) + (on is comm and comm.rank == 1)

    right, methods = selftest._averaged, selftest.survey.methods(comm)
    monkeypatch.setattr(
        selftest.survey, "methods", lambda _: [m for m in methods if m.title == title]
    )
    monkeypatch.setattr(selftest, "_averaged", averaged)
    check = selftest._run(comm, "", lambda: selftest._check_averagers(comm))
    assert f"{title} differs from the reference" in check.fault
