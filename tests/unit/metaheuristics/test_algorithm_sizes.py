"""Limits of populations and grids, and the work per suggestion in long searches."""

import numpy as np
import pytest

from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics import (
    ALGORITHMS,
    Binary,
    Permutation,
    Pruner,
    Real,
    Record,
    Space,
    make,
    make_sampler,
)

LINE = Space(Real(0, 1))


@pytest.mark.parametrize("name", [*ALGORITHMS, "catcma", "steady-ga", "tpe-cmaes"])
def test_a_huge_population_is_refused_by_name(name):
    space = Space(Permutation(5) if name == "mmas" else Binary(5))
    with pytest.raises(ConfigError, match=r"algorithm\.population.* 1000000000000"):
        (make if name in ALGORITHMS else make_sampler)(name, space, population=10**12)


def test_a_huge_covariance_matrix_is_refused():
    with pytest.raises(ConfigError, match=r"'cmaes' with 1000000 variables.*use 'sep-cmaes'"):
        make("cmaes", Space(Real(0, 1, size=10**6)))


@pytest.mark.parametrize(("points", "variables"), [(10, 12), (5, 30), (10**10, 1)])
def test_a_huge_grid_is_refused_by_name(points, variables):
    with pytest.raises(ConfigError, match=r"algorithm\.points"):
        make_sampler("grid", Space(Real(0, 1, size=variables)), points=points).check_budget(None)


def test_a_grid_warns_if_the_budget_cuts_it_short(caplog):
    grid = make_sampler("grid", Space(Real(0, 1, size=12)), points=10)
    make_sampler("grid", LINE).check_budget(5)
    assert "WARNING" not in caplog.text
    grid.check_budget(100)
    assert "1,000,000,000,000 points" in caplog.text
    assert "10 of 12 variables never change" in caplog.text


def test_a_grid_has_the_bounds_of_each_column():
    grid = make_sampler("grid", Space.box([0, 10], [1, 30]), points=3)
    assert [grid.suggest(n).tolist() for n in (0, 4, 8)] == [[0, 10], [0.5, 20], [1, 30]]


def test_sobol_points_do_not_depend_on_the_order_of_the_calls():
    sampler = make_sampler("sobol", LINE)
    for number in (0, 1, 7, 7, 3, 0, 100_000, 100_001):
        assert sampler.suggest(number) == make_sampler("sobol", LINE).suggest(number)


@pytest.mark.medium
def test_the_model_of_a_long_search_has_the_best_the_latest_and_the_running():
    sampler = make_sampler("tpe", LINE)
    running = sampler.suggest(0)
    for number, x in enumerate(np.linspace(0, 1, 5000), 1):
        sampler.tell(Record(number, np.array([x]), [x]))
    assert sampler.suggest(5001) < 0.1
    sampler.tell(Record(0, running, [7.0]))
    values = [trial.value for trial in sampler._study.trials]
    assert len(values) <= 1002
    assert {0.0, 1.0, 7.0} <= {*values}


def test_the_pruner_of_a_long_search_has_the_latest_evaluations():
    pruner = Pruner("median", first=2)
    assert not pruner.prunes(0, 1, 2.0)
    for number in range(1, 5000):
        reports = [(2, 1.0 if number > 4000 else 3.0)] * (number % 20 == 0)
        pruner.tell(Record(number, np.zeros(1), [1.0], reports=reports))
    assert pruner.prunes(0, 2, 2.0)
    assert len(pruner._study.trials) <= 51
