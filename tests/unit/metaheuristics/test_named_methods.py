"""`box-cmaes`, `eigen-pso`, their asynchronous forms, and `shared-sa` for numbers."""

import copy
from functools import partial
from itertools import pairwise

import numpy as np
import pytest

import paropt_hpc
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.metaheuristics import Integer, Real, Record, Space, make, make_sampler
from paropt_hpc.metaheuristics.settings.config import SearchConfig
from paropt_hpc.settings import validate

minimize = partial(paropt_hpc.minimize, comm=SerialCommunicator())
NAMES = ["box-cmaes", "eigen-pso", "shared-sa"]
FORMS = [*NAMES, "steady-box-cmaes", "steady-pso"]
MIXED = {"n": Integer(1, 1000, log=True), "k": Integer(-9, 9), "r": Real(1e-3, 10, log=True)}


def box(n):
    return Space(Real(-5, 5, size=n))


def run(algorithm, generations, objective):
    for _ in range(generations):
        x = algorithm.ask()
        algorithm.tell(x, objective(x))
    return algorithm


def bowl(x):
    return ((x - 1) ** 2).sum(axis=-1)


def mixed(x):
    return np.log(x["n"] / 3) ** 2 + (x["k"] - 4) ** 2 + np.log(x["r"] / 0.1) ** 2


@pytest.mark.medium
@pytest.mark.parametrize("name", FORMS)
def test_integers_failures_and_a_start(name):
    seen = []

    def f(x):
        seen.append(x)
        return mixed(x) if x["k"] > 0 else np.nan

    result = minimize(f, MIXED, {"n": 20, "k": 2, "r": 1.0}, 1500, name, target=1e-3)
    assert seen[0] == {"n": 20, "k": 2, "r": 1.0}
    assert (result.x["n"], result.x["k"], result.message) == (3, 4, "the target is reached")


@pytest.mark.medium
@pytest.mark.parametrize("name", FORMS)
def test_a_constraint_across_the_axes(name):
    optimize = pytest.importorskip("scipy.optimize")
    plane = optimize.LinearConstraint(np.ones(3), -np.inf, 0)
    result = minimize(bowl, [(-5, 5)] * 3, None, 4000, name, constraints=plane, target=3.02)
    assert result.maxcv == 0
    assert 3 <= result.fun <= 3.02


@pytest.mark.medium
@pytest.mark.parametrize("name", FORMS)
def test_a_resumed_folder_continues_bitwise(name, tmp_path):
    options = {"cycle": 600} if name == "shared-sa" else {}
    search = partial(minimize, mixed, MIXED, None, 2000, name, options=options, resume=True)
    whole = search(target=1e-9, folder=tmp_path / "whole")
    assert search(target=1e-2, folder=tmp_path / "parts").nfev < whole.nfev
    resumed = search(target=1e-9, folder=tmp_path / "parts")
    assert (resumed.x, resumed.nfev) == (whole.x, whole.nfev)


@pytest.mark.medium
@pytest.mark.parametrize("name", ["box-cmaes", "eigen-pso"])
def test_a_restart_leaves_a_local_minimum_and_resumes(name):
    def wells(x):
        return np.minimum(1 + ((x + 2) ** 2).sum(axis=1), 2 * ((x - 4) ** 2).sum(axis=1))

    algorithm = make(name, box(1), seed=1, population=8)
    algorithm.start_from([-2.0])
    while not algorithm.state_dict()["run"]:
        assert run(algorithm, 1, wells).generation < 300
    resumed = make(name, box(1), seed=1, population=8)
    resumed.load_state_dict(copy.deepcopy(algorithm.state_dict()))
    assert np.ptp(resumed.ask()) > 1
    np.testing.assert_array_equal(run(algorithm, 9, wells).ask(), run(resumed, 9, wells).ask())


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(3))
def test_cma_es_finds_a_corner(seed):
    algorithm = make("box-cmaes", box(10), seed=seed, population=16)
    assert run(algorithm, 100, lambda x: (5 - x).sum(axis=1)).best_f < 0.01


def test_cma_es_learns_20_scales():
    weights = np.geomspace(1, 1e6, 20)
    algorithm = make("box-cmaes", box(20), seed=0, population=64)
    assert run(algorithm, 70, lambda x: (x - 1) ** 2 @ weights).best_f < 1


@pytest.mark.medium
def test_cma_es_learns_100_scales():
    weights = np.geomspace(1, 1e6, 100)
    algorithm = make("box-cmaes", box(100), population=128)
    assert run(algorithm, 250, lambda x: (x - 1) ** 2 @ weights).best_f < 0.01


@pytest.mark.medium
def test_cma_es_takes_linear_memory_for_1000_variables():
    algorithm = run(make("box-cmaes", box(1000), population=128), 400, bowl)
    assert algorithm.best_f < 0.1
    assert algorithm.state_dict()["covariance"].shape == (1000,)


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(3))
def test_cma_es_keeps_light_integers_moving(seed):
    space = Space({"i": Integer(-10, 10, size=6), "r": Real(-5, 5, size=6)})
    weights, algorithm = np.geomspace(1, 1e6, 12), make("box-cmaes", space, seed=seed)
    assert run(algorithm, 300, lambda x: (space.vectors(x) - 3) ** 2 @ weights).best_f < 1e-8


@pytest.mark.medium
def test_the_swarm_follows_a_rotated_valley():
    turn = np.linalg.qr(np.random.default_rng(0).normal(size=(5, 5)))[0]
    weights, swarm = np.geomspace(1, 1e4, 5), make("eigen-pso", box(5))
    assert run(swarm, 170, lambda x: ((x - 1) @ turn) ** 2 @ weights).best_f < 1e-6


@pytest.mark.medium
def test_a_small_population_of_many_variables_reaches_a_corner():
    corner, slopes = np.resize([5.0, -5.0], 250), np.geomspace(1, 10, 250)
    algorithm = make("box-cmaes", box(250), seed=1, population=20)
    assert run(algorithm, 3500, lambda x: np.abs(x - corner) @ slopes).best_f < 1


def test_a_particle_moves_while_all_others_are_running():
    swarm = make_sampler("steady-pso", box(3), population=8)
    rows = [swarm.suggest(number) for number in range(8)]
    ended = 2
    for number in range(8, 40):
        swarm.tell(Record(ended, rows[ended], [float(bowl(rows[ended]))]))
        rows.append(swarm.suggest(ended := number))
    assert len({row.tobytes() for row in rows}) > 30
    assert min(map(bowl, rows[8:])) < bowl(rows[2])


@pytest.mark.medium
def test_more_trials_speed_up_a_chain_of_numbers():
    chains = [make("shared-sa", box(10), population=k, cycle=60 * k) for k in (8, 128)]
    few, many = (run(chain, 60, bowl).best_f for chain in chains)
    assert many < 1e-3 * few


@pytest.mark.parametrize(
    ("size", "tables", "name"),
    [
        (10, {}, "box-cmaes"),
        (300, {}, "box-cmaes"),
        (10, {"algorithm": {"start": {"x": [0.0] * 10}}}, "box-cmaes"),
        (10, {"run": {"parallel": 16, "asynchronous": True}}, "steady-box-cmaes"),
        (10, {"run": {}}, "box-cmaes"),
        (10, {"run": {"asynchronous": True}}, "steady-box-cmaes"),
        (10, {"algorithm": {"sigma": 0.1}}, "box-cmaes"),
        (10, {"algorithm": {"constraints": "penalty"}}, "box-cmaes"),
        (300, {"algorithm": {"restarts": "ipop"}}, "sep-cmaes"),
        (300, {"budget": {"target": 0.0}}, "sep-cmaes"),
    ],
)
def test_the_default_for_numbers(size, tables, name):
    space = {"x": {"low": -5.0, "high": 5.0, "size": size}}
    given = {"objective": {"function": "a:b"}, "space": space, "run": {"parallel": 16}} | tables
    assert validate(SearchConfig, given, "test").resolved().algorithm.name == name


@pytest.mark.parametrize(
    ("keys", "name"),
    [({}, "box-cmaes"), ({"tol": 0.01}, "ipop-cmaes"), ({"maxiter": 9}, "ipop-cmaes")],
)
def test_integers_keep_the_old_default_if_the_values_must_converge(keys, name):
    result = minimize(bowl, [(-9, 9)] * 2, None, 20, integrality=[1, 0], parallel=8, **keys)
    assert result.method == name


@pytest.mark.medium
@pytest.mark.parametrize("name", ["ipop-cmaes", "steady-cmaes"])
def test_a_stored_run_keeps_its_algorithm(name, tmp_path):
    keys = {"parallel": 8, "asynchronous": name == "steady-cmaes", "folder": tmp_path}
    minimize(bowl, [(-5, 5)] * 2, None, 40, name, **keys)
    assert minimize(bowl, [(-5, 5)] * 2, None, 80, resume=True, **keys).method == name


def pitted(x):
    y = x - [3, -7, 11]
    return float(0.05 * y @ y + 4 * np.sum(y % 3 != 0) + (y[0] - y[1]) ** 2)


@pytest.mark.medium
@pytest.mark.parametrize("seed", [10, 11])
@pytest.mark.parametrize("variable", [Integer(-20, 20, size=3), Real(-20, 20, size=3, step=1)])
def test_a_chain_that_is_trapped_among_discrete_values_restarts(variable, seed):
    result = minimize(pitted, Space(variable), None, 2000, "shared-sa", seed)
    assert (result.nfev, result.fun) == (2000, 0)


@pytest.mark.medium
def test_a_restart_at_an_infeasible_point_does_not_return_to_the_trap():
    chain, restarts = make("shared-sa", Space(Integer(-20, 20, size=3)), cycle=2000), []
    for _ in range(300):
        was_trapped, x = chain._SharedAnnealing__is_trapped, chain.ask()
        points = chain.space.snapped(x)
        chain.tell(x, [*map(pitted, points)], abs(points.sum(axis=1) - 7))
        restarts.append((was_trapped and chain._point_violation > 0, chain._point_f > chain.best_f))
    stays_away = [away for (restarted, _), (_, away) in pairwise(restarts) if restarted]
    assert stays_away
    assert all(stays_away)


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("name", ["shared-sa", "sa", "tempering"])
def test_a_chain_stays_between_enormous_bounds(name):
    def size(x):
        seen.append(x)
        return float(abs(x / 1e307).sum())

    seen = []
    minimize(size, [(-8e307, 8e307)] * 3, None, 200, name)
    assert np.isfinite(seen).all()
