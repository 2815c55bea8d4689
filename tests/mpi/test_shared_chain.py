"""Ranks share one chain of annealing."""

import numpy as np
import pytest

from paropt_hpc import minimize
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.metaheuristics import Permutation

pytestmark = pytest.mark.medium


class Swap:
    def __init__(self, fails_below=0.0):
        self.calls, self.fails_below = 0, fails_below

    def __call__(self, x, rng):
        self.calls += 1
        if rng.random() < self.fails_below:
            raise KeyError("a rare mistake")
        i, j = rng.integers(len(x), size=2)
        x[i], x[j] = x[j], x[i]
        return (i - j) * (x[i] - x[j])


def best(comm, **options):
    found = minimize(
        lambda x: x @ range(50), Permutation(50), None, 120, options=options, comm=comm
    )
    return found.x.tolist()


def test_the_default_is_that_of_one_rank(comm):
    assert best(comm) == best(SerialCommunicator())


@pytest.mark.parametrize("population", [1, 12])
def test_ranks_divide_the_walks(comm, population):
    shared, alone = Swap(), Swap()
    found = best(comm, move=shared, population=population)
    calls = comm.gather_scalars(shared.calls).sum()
    assert found == best(SerialCommunicator(), move=alone, population=population)
    assert calls == alone.calls + 32 * (comm.size - 1)  # each rank tries the move first


def test_an_error_in_one_walk_is_raised_on_all_ranks(comm):
    move = Swap(fails_below=0.002)
    with pytest.raises(KeyError, match="a rare mistake"):
        best(comm, move=move, walk=30)
    assert np.all(comm.gather_scalars(move.calls) > 32)
