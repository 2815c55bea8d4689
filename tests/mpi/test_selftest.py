"""The closed forms of the self-test are the results of the collectives."""

import pytest

from paropt_hpc.cluster import selftest, selftest_transfers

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

    right, methods = selftest._averaged, selftest.selftest_methods.methods(comm)
    monkeypatch.setattr(
        selftest.selftest_methods, "methods", lambda _: [m for m in methods if m.title == title]
    )
    monkeypatch.setattr(selftest, "_averaged", averaged)
    check = selftest._run(comm, "", lambda: selftest._check_averagers(comm))
    assert f"{title} differs from the reference" in check.fault


class Faulty:
    """A communicator whose last rank passes wrong data to one call."""

    def __init__(self, comm, name):
        self.comm = comm
        self.name = name

    def __getattr__(self, name):
        found = getattr(self.comm, name)
        if name != self.name or self.comm.rank < self.comm.size - 1:
            return found
        return lambda data, *rest, **more: found(self.spoiled(data), *rest, **more)

    def spoiled(self, data):
        if isinstance(data, list):
            return [self.spoiled(one) for one in data]
        return data + data


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("name", [*list(selftest_transfers.CALLS)[:10], "send", "isend"])
def test_wrong_data_of_one_rank_fails_the_check_on_all(comm, name):
    (check,) = (one for one in selftest_transfers.CALLS if name in one.split(", "))
    sizes = [2 * comm.size - 1, 100]  # the last rank is the root of the first
    found = selftest._run(
        comm, name, lambda: selftest_transfers.check(Faulty(comm, name), check, sizes)
    )
    assert f"{check} of {sizes[0]} entries is wrong" in found.fault
