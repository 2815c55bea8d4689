"""Each rank builds a part of the tours, and all get the result of one rank."""

import numpy as np
import pytest

from paropt_hpc.metaheuristics import Budget, ManagerWorker, RowSplit, Search, Vectorised, make
from paropt_hpc.metaheuristics.objectives.tsplib import Tour


@pytest.mark.parametrize("evaluator", [RowSplit, ManagerWorker])
@pytest.mark.parametrize("ants", [1, 7])
def test_ranks_divide_the_ants(comm, evaluator, ants):
    cities = np.random.default_rng(0).random((60, 2)) @ [1, 1j]
    tour = Tour("random", abs(cities[:, None] - cities))
    alone, shared = (
        make("mmas", tour.space, population=ants, distances=tour.distances) for _ in range(2)
    )
    alone.advance(tour, 3)
    if comm.rank == 0:
        shared.ask()  # this rank must still take part
    built, build = [], shared._tours
    shared._tours = lambda begin, end: built.append(end - begin) or build(begin, end)
    search = Search(comm, shared, Vectorised(tour), evaluator=evaluator)
    search.run(Budget(generations=3))
    search.free()
    np.testing.assert_equal(shared.state_dict(), alone.state_dict())
    assert max(built) <= -(-ants // comm.size)
