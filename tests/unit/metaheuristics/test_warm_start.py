"""Starting guesses and earlier results, for each algorithm and sampler."""

import numpy as np
import pytest

from paropt_hpc import minimize
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import DataError
from paropt_hpc.metaheuristics import (
    ALGORITHMS,
    Binary,
    Categorical,
    Integer,
    Permutation,
    Real,
    Record,
    Space,
    make,
    make_sampler,
)

VARIABLES = {"binary-pso": Binary(40), "mmas": Permutation(12), "shared-sa": Permutation(12)}
MODELS = ["tpe", "tpe-cmaes", "catcma", "steady-ga"]


def new(name):
    """Return an algorithm, an objective, and its minimum."""
    space = Space(VARIABLES.get(name, Real(-5, 5, size=8)))
    best = space.encode(space.decode(space.sample(1, np.random.default_rng(7))[0]))

    def objective(x):
        distance = ((x - best) ** 2).sum(axis=1)
        return np.column_stack([distance, distance**2]) if name == "nsga2" else distance

    return make(name, space, seed=1, population=12), objective, best


@pytest.mark.parametrize("name", ALGORITHMS)
def test_a_guess_is_the_first_point(name):
    algorithm, objective, best = new(name)
    algorithm.start_from(best)
    np.testing.assert_array_equal(algorithm.ask()[0], best)
    algorithm.advance(objective, 1)
    x, f = algorithm.population()
    assert f.min() == 0
    np.testing.assert_array_equal(objective(x), f)
    with pytest.raises(ValueError, match="before the first tell"):
        algorithm.start_from(best)


@pytest.mark.parametrize("name", ALGORITHMS)
def test_earlier_results_guide_the_search_and_cost_nothing(name):
    (warm, objective, best), (cold, _, _) = new(name), new(name)
    x = np.vstack([warm.space.sample(2000, np.random.default_rng(0)), best, best + 100])
    f, violation = objective(x), np.zeros(len(x))
    f[0], f[1], violation[1], f[-1] = np.nan, -1, 1, -1  # failed, infeasible, outside the bounds
    warm.learn_from(x, f, violation)
    for algorithm in (warm, cold):
        algorithm.advance(objective, 1)
    assert warm.evaluations == 12
    assert (warm.front()[1].min() if name == "nsga2" else warm.best_f) == 0
    if name == "mmas":
        trails, tour = warm.state_dict()["pheromones"], best.astype(int)
        assert (trails[tour, np.roll(tour, 1)] > np.median(trails)).all()
    else:
        assert warm.population()[1].mean() < cold.population()[1].mean()
    assert not (warm.ask() == best).all(axis=1).any()


@pytest.mark.parametrize("name", ["cmaes", "de", "ga", "lshade", "pso", "sa"])
def test_a_search_leaves_a_bound_that_was_widened(name):
    def objective(x):
        return ((x - 3) ** 2).sum(axis=1)

    algorithm = make(name, Space(Real(0, 5, size=2)), seed=1, population=20)
    converged = 1 - 1e-9 * np.random.default_rng(0).random((100, 2))
    algorithm.learn_from(converged, objective(converged))
    algorithm.advance(objective, 40)
    assert algorithm.best_f < 0.05


SPACE = Space({"x": Real(0, 1e-9), "n": Integer(0, 50, step=5), "c": Categorical("abc")})


def evaluated(number, row):
    point = SPACE.decode(row)
    value = 1e9 * point["x"] + point["n"] / 50 + (point["c"] != "b") / 10
    return Record(number, SPACE.encode(point), [value])


@pytest.mark.medium
@pytest.mark.parametrize("name", MODELS)
def test_samplers_learn_from_earlier_results(name):
    warm, cold = make_sampler(name, SPACE), make_sampler(name, SPACE)
    warm.learn_from([evaluated(0, row) for row in SPACE.sample(100, np.random.default_rng(0))])
    means = [np.mean([evaluated(n, s.suggest(n)).values for n in range(24)]) for s in (warm, cold)]
    assert means[0] < 0.6 * means[1]


def test_catcma_spreads_around_a_guess_at_a_bound():
    sampler = make_sampler("catcma", SPACE)
    sampler.start_from(SPACE.encode({"x": 1e-9, "n": 0, "c": "c"}))
    x, n, c = np.array([sampler.suggest(number) for number in range(30)]).T
    assert 0.6e-9 < x.min() < 0.99e-9
    assert {0, 5} <= {*n} <= {0, 5, 10, 15}
    assert 0.5 < (c == 2).mean() < 1


@pytest.mark.parametrize("name", MODELS)
def test_a_sampler_learns_the_evaluated_point_as_after_a_resume(name):
    options = {"tpe-cmaes": {"explore": 12}, "steady-ga": {"population": 6}}.get(name, {})
    sampler, resumed = (make_sampler(name, SPACE, **options) for _ in range(2))
    for number in range(21):
        row = sampler.suggest(number)
        if number % 3 == 1:
            first, row = row, sampler.suggest_again(number, 1)
            assert (row != first).any()
        elif number % 3 == 2:
            row = row * [0.5, 1, 1]
        for one in (sampler, resumed):
            one.tell(evaluated(number, row))
    np.testing.assert_array_equal(sampler.suggest(21), resumed.suggest(21))


def test_thousands_among_whole_numbers_need_the_decimal_mark(tmp_path):
    (path := tmp_path / "lab.csv").write_text("x0;value\n410;840\n1.250;0\n")
    keys = {"evaluations": 1, "method": "random", "earlier": path, "comm": SerialCommunicator()}
    with pytest.raises(DataError, match=r"line 3.*decimals or thousands; set decimal to"):
        minimize(lambda x: abs(x[0] - 1250), [(0, 2000)], **keys)
    assert minimize(lambda x: abs(x[0] - 1250), [(0, 2000)], decimal=",", **keys).x == [1250]
