"""Each kind of search has one default."""

from functools import partial

import numpy as np
import pytest
from scipy.optimize import NonlinearConstraint

import paropt_hpc
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.metaheuristics import Binary, Categorical, Integer, Permutation, Real
from paropt_hpc.metaheuristics.settings.config import SearchConfig, load_saved

minimize = partial(paropt_hpc.minimize, parallel=4, comm=SerialCommunicator())
REALS = {"x": Real(-5, 5, size=2)}
BITS = {"b": Binary(12)}
MIXED = REALS | {"c": Categorical([3, 0, 5])}
ORDER = {"p": Permutation(5)}
REAL_TABLE = {"x": {"low": 0.0, "high": 1.0, "size": 8}}
MIXED_TABLE = REAL_TABLE | {"c": {"kind": "categorical", "choices": [0, 1, 2]}}


def squares(point):
    return sum(np.square(one, dtype=float).sum() for one in point.values())


CONSTRAINED = {"constraints": NonlinearConstraint(squares, 0, 1e9)}


@pytest.mark.parametrize(
    "keys",
    [{}, {"parallel": 4}, {"callback": lambda *_: None}],
    ids=["alone", "parallel", "callback"],
)
@pytest.mark.parametrize(
    ("variables", "name"),
    [(REALS, "box-cmaes"), (MIXED, "box-cmaes"), (BITS, "fresh-ga"), (ORDER, "shared-sa")],
)
def test_neither_parallel_nor_a_callback_changes_the_default(variables, name, keys):
    assert minimize(squares, variables, None, 40, **{"parallel": None} | keys).method == name


def test_a_stored_run_keeps_an_algorithm_that_is_no_longer_the_default(tmp_path):
    minimize(squares, MIXED, None, 200, "ga", folder=tmp_path, parallel=None)
    assert minimize(squares, MIXED, None, 300, folder=tmp_path, resume=True).method == "ga"


@pytest.mark.parametrize(("start", "name"), [({}, "catcma"), ({"start": {"c": 1}}, "box-cmaes")])
def test_few_evaluations_do_not_waste_a_guess_among_mixed_variables(start, name):
    config = SearchConfig(
        objective={"function": "a:b"},
        space=MIXED_TABLE,
        algorithm=start,
        budget={"evaluations": 300},
    )
    assert config.resolved().algorithm.name == name


def test_the_default_finds_the_well_next_to_a_guess_among_mixed_variables():
    def well(point):
        return 2 - 2 * np.exp(-((point["x"] - 1.3) ** 2).sum() / 0.18) + point["c"] / 10

    space, guess = MIXED | {"x": Real(-5, 5, size=5)}, {"x": [1.4] * 5, "c": 0}
    assert minimize(well, space, guess, 400, parallel=None).fun < 0.02


@pytest.mark.parametrize(
    ("variables", "keys", "name", "switches"),
    [
        (REALS | {"b": Binary()}, CONSTRAINED, "box-cmaes", True),
        (REALS | {"c": Categorical([0, 1])}, CONSTRAINED, "box-cmaes", True),
        (REALS | {"i": Integer(0, 1)}, CONSTRAINED, "box-cmaes", True),
        (REALS | {"b": Binary()}, {}, "box-cmaes", False),
        (REALS | {"i": Integer(0, 1)}, CONSTRAINED | {"method": "box-cmaes"}, "box-cmaes", False),
        (MIXED, CONSTRAINED, "box-cmaes", False),
        (REALS | BITS, CONSTRAINED, "fresh-ga", False),
        (BITS, CONSTRAINED, "fresh-ga", False),
    ],
)
def test_constraints_with_reals_and_bits_get_switches(variables, keys, name, switches, tmp_path):
    assert minimize(squares, variables, None, 8, folder=tmp_path, **keys).method == name
    assert getattr(load_saved(tmp_path).algorithm, "switches", False) == switches


@pytest.mark.parametrize(
    ("tables", "name"),
    [
        ({"algorithm": {"start": [0.5] * 8}, "measured": {"y": {"value": 1.0}}}, "least-squares"),
        ({"algorithm": {"crossover": 0.5}}, "de"),
    ],
)
def test_an_option_changes_the_default_but_a_start_does_not(tables, name):
    config = SearchConfig(objective={"command": "a"}, space=REAL_TABLE, **tables)
    assert config.resolved().algorithm.name == name


@pytest.mark.parametrize(("variables", "sign"), [(BITS, -1), (MIXED, 1), ({"b": Binary(5)}, 1)])
def test_a_callback_gets_equally_many_of_the_best_members(variables, sign):
    def coarse(point):  # its plateaus cause early restarts
        return sign * (squares(point) // 2)

    def run(**keys):
        seen = []
        keys["callback"] = lambda intermediate_result: seen.append(intermediate_result)
        minimize(coarse, variables, None, 450, maximize=sign < 0, **keys)
        return seen[:-1]  # the budget cuts the last generation short

    best = run()
    named = {"method": "box-cmaes", "options": {"learn_choices": True}}
    whole = run(**named) if variables is MIXED else run(method="fresh-ga")
    (count,) = {len(one.population) for one in best}
    assert len({len(one.population) for one in whole}) > 1
    for some, every in zip(best, whole, strict=True):
        assert [*map(coarse, some.population)] == [*some.population_energies]
        if np.isfinite(every.population_energies).all():
            expected = sorted(sign * every.population_energies)[:count]
            assert sorted(sign * some.population_energies) == expected
