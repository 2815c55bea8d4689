"""The unit of the objective does not change the point that a search finds."""

import numpy as np
import pytest

from paropt_hpc.metaheuristics import (
    ALGORITHMS,
    SAMPLERS,
    AdaptivePenalty,
    Binary,
    Permutation,
    Real,
    Record,
    Space,
    Status,
    Tour,
    function,
    make,
    make_sampler,
)

# About 1e-12 and 1e12. Powers of two do not round, so that the points must be the very same.
FACTORS = (1.0, 2.0**-40, 2.0**40)
VARIABLES = {"binary-pso": Binary(12), "mmas": Permutation(8), "shared-sa": Permutation(8)}


def bumps(x):
    weights = np.arange(1, x.shape[-1] + 1)
    return 1 + (weights * (x - 0.3) ** 2 + np.sin(3 * x) ** 2).sum(axis=-1)


def last_points(name, factor, generations, *, constrained=False, failing=0, **options):
    space = Space(VARIABLES.get(name, Real(-3, 3, size=2)))
    algorithm = make(name, space, seed=1, **{"population": 8} | options)
    while algorithm.generation < generations and not algorithm.done:
        x = algorithm.ask()
        f = np.column_stack([bumps(x), bumps(-x)]) if name == "nsga2" else bumps(x)
        f *= np.nan if algorithm.generation < failing else factor
        algorithm.tell(x, f, np.maximum(1 - x[:, 0], 0) if constrained else None)
    return algorithm.ask()


def check_same(search):
    usual, small, large = map(search, FACTORS)
    np.testing.assert_array_equal(small, usual)
    np.testing.assert_array_equal(large, usual)


@pytest.mark.medium
@pytest.mark.parametrize("name", ALGORITHMS)
def test_algorithms(name):
    check_same(lambda factor: last_points(name, factor, 200 if "cmaes" in name else 30))


@pytest.mark.medium
@pytest.mark.parametrize("constraints", [None, AdaptivePenalty()])
@pytest.mark.parametrize("name", sorted({*ALGORITHMS} - {"nsga2"}))
def test_algorithms_with_constraints(name, constraints):
    options = {"constrained": True, "constraints": constraints}
    check_same(lambda factor: last_points(name, factor, 20, **options))


@pytest.mark.parametrize("failing", [0, 1, 3])
@pytest.mark.parametrize("cooling", ["geometric", "lundy-mees", "adaptive"])
def test_a_single_chain_whose_first_points_fail(cooling, failing):
    options = {"population": 1, "cooling": cooling, "failing": failing}
    check_same(lambda factor: last_points("sa", factor, 30, **options))


@pytest.mark.medium
@pytest.mark.parametrize(("factor", "offset"), [(1e-12, 0), (1e12, 0), (1, 1e6)])
def test_restarts_do_not_come_early(factor, offset):
    rosenbrock = function("rosenbrock")
    algorithm = make("ipop-cmaes", rosenbrock.space(6), seed=1)
    algorithm.advance(lambda x: factor * rosenbrock(x) + offset, 1000, evaluations=6000)
    assert rosenbrock(algorithm.best_x[None])[0] < 1e-8


def test_the_local_search_of_ants():
    cities = np.random.default_rng(0).random((30, 2))

    def best_tour(factor):
        tour = Tour("", factor * np.linalg.norm(cities[:, None] - cities, axis=2))
        ants = make("mmas", tour.space, population=2, distances=tour.distances)
        ants.advance(tour, 2)
        return ants.best_x

    check_same(best_tour)


@pytest.mark.medium
@pytest.mark.parametrize("constrained", [False, True])
@pytest.mark.parametrize(
    "name",
    [
        *sorted({*SAMPLERS} - {"gp"}),
        pytest.param("gp", marks=[pytest.mark.torch, pytest.mark.medium]),
    ],
)
def test_samplers(name, constrained):
    options = {"tpe-cmaes": {"explore": 10}, "steady-ga": {"population": 6}}.get(name, {})

    def last_point(factor):
        space = Space(Real(0.3, 3, size=2))  # CatCMA has a penalty at the bounds
        sampler = make_sampler(name, space, constrained=constrained, **options)
        for number in range({"gp": 14, "catcma": 120}.get(name, 24)):
            row = sampler.suggest(number)
            values = [factor * bumps(row), max(1 - row[0], 0)][: 1 + constrained]
            result = ([], Status.NAN) if number % 5 == 4 else (values, Status.OK)
            sampler.tell(Record(number, row, *result))
        return row

    check_same(last_point)
