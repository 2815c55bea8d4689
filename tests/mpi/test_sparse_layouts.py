"""The native sparse all-reduce on ranks that are placed on nodes: bits, rounds and bytes."""

import sys

import numpy as np
import pytest
from mpi4py import MPI
from placed_ranks import counted, placed
from sparse_cases import drawn, sparse_faults

from paropt_hpc.comm import Communicator
from paropt_hpc.exchange import SumMemory, sparse_allreduce
from paropt_hpc.exchange.sparse_sum import python_allreduce

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.sanitized]


@pytest.mark.medium
@pytest.mark.parametrize("nodes", [1, 2, 4])
def test_equals_the_reference(world, report_faults, nodes):
    cases = [(0, 0, "float32"), (3, 2, "float64"), (3000, 200, "qsgd4"), (3000, 90, "float16")]
    with placed(world, world.rank % nodes) as comm:
        faults = [text for case in cases for text in sparse_faults(comm, *case)]
        faults += sparse_faults(comm, 40_000, 15_000, "float64", ["allgather", "split"])
    report_faults(faults)


def test_auto_chooses_as_the_reference(world):
    n, chosen = 30_000, set()
    with placed(world, world.rank) as comm:
        for k in (0, 50, 2000, 9000, 20_000, 29_900):
            for union in (None, k):
                arguments = drawn(0, n, k), np.empty(n, "f4"), "auto"
                ours = sparse_allreduce(comm, *arguments, memory=SumMemory(union=union)).scheme
                given = python_allreduce.Arguments(*arguments, "sum", None, 1)
                assert ours == python_allreduce.run(comm, given, SumMemory(union=union)).scheme
                chosen.add(ours)
    assert chosen >= {"allgather", "dense"}


@pytest.mark.parametrize("nodes", [1, 2, 4])
def test_a_message_reaches_a_node_once_and_a_short_one_in_one_round(world, nodes):
    others = min(nodes, world.size) - 1
    with placed(world, world.rank % nodes) as comm:
        dense = np.empty(100_000, "f4")
        short, long = (drawn(comm.rank, dense.size, k) for k in (1000 + comm.rank, 20_000))
        first = counted(lambda: sparse_allreduce(comm, short, dense))
        second = counted(lambda: sparse_allreduce(comm, long, dense, "allgather"))
    assert world.allreduce(first["rounds"], MPI.MAX) == min(1, others)
    assert world.allreduce(first["sent"]) == others * world.allreduce(short.size + 64)
    assert world.allreduce(second["sent"]) == others * world.allreduce(long.size + 64)


def test_a_call_runs_few_functions_of_python(world):
    own, dense, events = drawn(0, 1000, 10), np.empty(1000, "f4"), []
    with Communicator(world, check=False) as comm:
        sparse_allreduce(comm, own, dense)
        for _ in range(5):  # a rank that waits long looks for failures, in Python
            events.append([])
            sys.setprofile(lambda frame, event, _: events[-1].append(event))
            sparse_allreduce(comm, own, dense)
            sys.setprofile(None)
    assert world.allreduce(min(one.count("call") for one in events), MPI.MIN) <= 8


def test_memories_that_differ_or_do_not_fit_are_not_used(world):
    own, (expected, dense) = drawn(world.rank, 1000, 100), np.empty((2, 1000), "f4")
    even = np.linspace(0, 1000, world.size + 1).astype(int)
    with Communicator(world) as comm:
        sparse_allreduce(comm, own, expected, "allgather")
        for bounds in None if comm.rank else even, 2 * even, even[::-1], even[1:]:
            dense[:] = np.nan
            sparse_allreduce(comm, own, dense, "split", memory=SumMemory(bounds))
            assert np.array_equal(dense, expected)


@pytest.mark.parametrize("check", [False, True])
def test_takes_a_matrix_and_the_sum_of_mpi4py(world, check):
    own, vector, matrix = drawn(world.rank, 60, 9), np.empty(60, "f4"), np.empty((6, 10), "f4")
    with Communicator(world, check=check) as comm:
        sparse_allreduce(comm, own, vector)
        sparse_allreduce(comm, own, matrix, op=MPI.SUM)
    assert np.array_equal(matrix.ravel(), vector)
