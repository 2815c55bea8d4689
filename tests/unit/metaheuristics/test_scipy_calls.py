"""`minimize` takes the calls of `scipy.optimize.differential_evolution`, and fails honestly."""

from functools import partial, wraps

import numpy as np
import pytest
from scipy import optimize, sparse
from scipy.optimize import Bounds, LinearConstraint, NonlinearConstraint, rosen

import paropt_hpc
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError, EvaluationError
from paropt_hpc.metaheuristics import Real, Space, make

minimize = partial(paropt_hpc.minimize, comm=SerialCommunicator())
BOX = [(0, 2), (0, 2)]
BOTH = pytest.mark.parametrize("method", ["auto", "steady-ga"])
WAYS = pytest.mark.parametrize("way", [{}, {"vectorized": True}, {"workers": map}])


def bowl(x):
    return (x[0] - 0.3) ** 2 + (x[1] - 1.4) ** 2


def ackley(x):
    radius, waves = np.sqrt(0.5 * (x**2).sum(axis=0)), 0.5 * np.cos(2 * np.pi * x).sum(axis=0)
    return 20 + np.e - 20 * np.exp(-0.2 * radius) - np.exp(waves)


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("keys", [{}, pytest.param({"workers": 2}, marks=pytest.mark.medium)])
def test_scipys_rosenbrock(keys):
    result = minimize(rosen, [(0, 2)] * 5, updating="deferred", **keys)
    np.testing.assert_allclose(result.x, 1, atol=1e-6)
    assert result.success


@pytest.mark.medium
@WAYS
def test_scipys_constrained_example(way):
    def checked(x):
        assert (x[0] + x[1] <= 1.9).all()
        calls.append(np.size(x[0]))
        return rosen(x)

    calls, line = [], LinearConstraint([[1, 1]], -np.inf, 1.9)
    result = minimize(checked, Bounds([0.0, 0.0], [2.0, 2.0]), constraints=line, rng=1, **way)
    np.testing.assert_allclose(result.x, [0.96632622, 0.93367155], atol=1e-4)
    assert (result.success, result.maxcv, result.failures) == (True, 0, {})
    confirmations = "workers" in way
    assert result.nfev == sum(calls) - confirmations == 2000  # the rejected points spend none of it


@pytest.mark.medium
@pytest.mark.parametrize("polish", [None, True, partial(optimize.minimize, method="SLSQP")])
def test_scipys_ackley(polish):
    result = minimize(ackley, [(-5, 5)] * 2, vectorized=True, rng=1, polish=polish)
    assert result.fun < 1e-8
    assert result.nfev <= 2000


@pytest.mark.medium
@WAYS
def test_several_constraints_and_an_equality(way):
    circle = NonlinearConstraint(lambda x: x[0] ** 2 + x[1] ** 2, 1, 1)
    both = NonlinearConstraint(lambda x: [x[0], x[1]], [0.1, -np.inf], 5)
    result = minimize(bowl, BOX, constraints=[circle, both, Bounds(0, 1.5)], **way)
    np.testing.assert_allclose(result.x, np.array([0.3, 1.4]) / np.hypot(0.3, 1.4), atol=1e-4)
    assert result.success


def test_polishing_improves_a_short_search_and_keeps_integers():
    keys = {"evaluations": 200, "method": "random", "integrality": [False, False, True]}
    result = minimize(lambda x: -bowl(x) - x[2], [*BOX, (0, 1)], maximize=True, polish=True, **keys)
    np.testing.assert_allclose(result.x, [0.3, 1.4, 0], atol=1e-5)


@pytest.mark.medium
@BOTH
def test_integrality(method):
    result = minimize(bowl, [(0, 2), (0.2, 2.9)], None, 400, method, integrality=[False, True])
    assert result.x.tolist() == [pytest.approx(0.3, abs=0.02), 1]
    assert minimize(bowl, [(0.5, 1.5), (0, 3)], integrality=True).x.tolist() == [1, 1]


@BOTH
def test_a_callback_sees_the_progress_and_stops(method):
    def callback(intermediate_result):
        seen.append(intermediate_result.fun)
        assert intermediate_result.fun == bowl(intermediate_result.x)
        if len(seen) == 5:
            raise StopIteration

    seen = []
    result = minimize(bowl, BOX, method=method, callback=callback)
    assert seen == sorted(seen, reverse=True)
    assert (len(seen), result.fun, result.success) == (5, seen[-1], False)
    assert "callback" in result.message


@pytest.mark.medium
def test_the_older_callback_is_called_in_every_generation():
    seen = []
    result = minimize(rosen, [(0, 2)] * 5, maxiter=600, callback=lambda x, c: seen.append(c))
    assert len(seen) == result.nit == 600
    assert minimize(bowl, BOX, callback=lambda xk, convergence: True).nit == 1
    with pytest.raises(ZeroDivisionError):
        minimize(bowl, BOX, callback=lambda x, convergence: 1 / 0)


def test_sizes_and_tolerances(capsys):
    assert minimize(bowl, BOX, maxiter=3, popsize=10, disp=True).nfev == 60
    assert capsys.readouterr().out.count("f(x)=") == 3
    result = minimize(lambda x: 1 + bowl(x), BOX, tol=1e-6)
    assert result.fun == pytest.approx(1, abs=1e-5)
    assert result.nfev < 500


def two(x):
    return x[0] ** 2 + x[1], (x[0] - 1) ** 2 + x[1]


@pytest.mark.medium
@pytest.mark.parametrize(
    "keys",
    [
        {},
        {"outputs": 2},
        {"method": "nsga2"},
        pytest.param({"method": "steady-ga"}, marks=pytest.mark.medium),
        {"vectorized": True},
        {"constraints": LinearConstraint([[1, 0]], 0, 1)},
    ],
)
def test_several_objectives_return_a_front(keys):
    result = minimize(two, BOX, evaluations=1500, **keys)
    assert result.x.shape == result.fun.shape == (len(result.x), 2)
    np.testing.assert_allclose(result.fun, np.transpose(two(result.x.T)))
    assert np.ptp(result.x[:, 0]) > 0.8
    assert np.median(result.x[:, 1]) < 0.05
    assert result.success
    assert result.nfev <= 1500


def test_a_front_is_resumed(tmp_path):
    run = partial(minimize, two, BOX, folder=tmp_path, resume=True)
    assert run(evaluations=600).fun.shape[1] == run(evaluations=900).fun.shape[1] == 2


def test_a_wrong_shape_at_some_points_is_a_failure():
    result = minimize(lambda x: bowl(x) if x[0] else [], BOX, [0, 0], 20, "random")
    assert (result.success, result.failures, result.nfev) == (True, {"wrong shape": 1}, 20)


def test_residuals_are_not_taken_for_objectives():
    with pytest.raises(EvaluationError, match=r"shape \(20,\).*set outputs"):
        minimize(lambda x: np.full(20, x[0]), BOX)


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"constraints": {"type": "ineq", "fun": sum}}, "NonlinearConstraint"),
        ({"constraints": LinearConstraint([[1, 1, 1]], 0, 1)}, "a column for each of 2"),
        ({"integrality": [True] * 3}, "one for each of the 2 bounds"),
        ({"bounds": [(0.1, 0.9)], "integrality": True}, "no integer"),
        ({"workers": 0}, "workers must be"),
        ({"outputs": 2, "polish": True}, "polish needs one objective"),
        ({"bounds": ([0, 0, 1], [5, 5, 9])}, r"\(lower, upper\), write \[\(0.0, 5.0\)"),
        ({"bounds": ([0, 0], [5, 5])}, r"\(lower, upper\)"),
        ({"bounds": ([3, 0], [5, 9])}, r"\(lower, upper\)"),
    ],
)
def test_refusals(keys, message):
    with pytest.raises(ConfigError, match=message):
        minimize(bowl, **{"bounds": BOX} | keys)


@pytest.mark.parametrize(
    ("bounds", "hint"),
    [
        (([0, 1], [10, 10]), "[(0.0, 10.0), (1.0, 10.0)]"),
        ((np.array([0, 1]), np.array([5, 9])), "(lower, upper)"),
        ([[0, 1], [10, 10]], "(lower, upper)"),
        ({"batch": [16, 32]}, "Categorical([16, 32])"),
        ([(0, 1), (10, 20)], ""),
        (((0, 1), (10, 20)), ""),
        (([0, 1], [0, 1]), ""),
        ({"batch": (16, 32), "x": [0, 1]}, ""),
    ],
)
def test_bounds_with_another_reading_get_a_hint(bounds, hint, caplog):
    minimize(lambda x: 1.0, bounds, evaluations=1)
    warned = " ".join(one.message for one in caplog.records if one.levelname == "WARNING")
    assert hint in warned if hint else not warned


@pytest.mark.medium
@BOTH
@pytest.mark.parametrize("f", [bowl, two])
def test_no_feasible_point_is_no_success(f, method, caplog):
    never = NonlinearConstraint(sum, 5, np.inf)
    result = minimize(f, BOX, None, 200, method, constraints=never, outputs=1 + (f is two))
    assert not result.success
    assert "no point is feasible" in result.message
    assert result.message in caplog.text
    assert result.fun == np.inf if f is bowl else not len(result.x)


@pytest.mark.medium
@BOTH
def test_one_value_everywhere_is_no_success(method):
    result = minimize(lambda x: np.nan if x[0] < 1 else 1e10, BOX, None, 100, method)
    assert (result.success, "same value" in result.message) == (False, True)
    assert minimize(lambda x: float(x[0] < 1), BOX, None, 100, method).success
    inside = NonlinearConstraint(sum, 3, 4)
    assert (
        "same value" in minimize(lambda x: 5.0, BOX, None, 200, method, constraints=inside).message
    )
    corner = {"constraints": NonlinearConstraint(sum, 4, 9), "integrality": True}
    assert minimize(bowl, BOX, None, 200, method, **corner).success  # its only feasible point


def test_a_function_that_fails_wherever_it_is_called_raises():
    with pytest.raises(EvaluationError, match="ZeroDivisionError"):
        minimize(lambda x: 1 // 0, BOX, None, 100, constraints=NonlinearConstraint(sum, 2, 9))


def island(x, penalty):
    return penalty(x) if np.abs(x - 0.7).max() > 0.1 else float(((x - 0.7) ** 2).sum())


@pytest.mark.medium
@pytest.mark.parametrize("penalty", [lambda x: 1e10, lambda x: np.nan, lambda x: 1e10 + x @ x])
@pytest.mark.parametrize(
    ("method", "evaluations", "share"),
    [("auto", 2000, 1e-10), ("de", 3000, 0.1), ("catcma", 300, 0.1), ("steady-ga", 500, 0.1)],
)
def test_a_good_guess_amid_penalties_is_refined(penalty, method, evaluations, share):
    result = minimize(island, [(0, 1)] * 6, [0.75] * 6, evaluations, method, args=(penalty,))
    assert result.fun < share * 0.015


def test_a_contraction_is_resumed():
    def step(algorithm):
        x = algorithm.ask()
        algorithm.tell(x, [island(row, lambda _: 1e10) for row in x])

    first, second = (make("de", Space(Real(0, 1, size=6)), population=20) for _ in range(2))
    first.start_from([0.75] * 6)
    step(first)
    second.load_state_dict(first.state_dict())
    for algorithm in (first, second) * 3:
        step(algorithm)
    np.testing.assert_array_equal(first.ask(), second.ask())


@pytest.mark.medium
@pytest.mark.parametrize("method", ["sa", "tempering"])
@pytest.mark.parametrize("penalty", [lambda x: 1e10, lambda x: 1e10 + x @ x])
def test_penalties_do_not_heat_the_chains(method, penalty):
    result = minimize(island, [(0, 1)] * 6, [0.75] * 6, 3000, method, args=(penalty,))
    assert result.fun < 0.2 * 0.015


def shifted(x, a, b):
    return 1 + (x[0] - a) ** 2 + (x[1] - b) ** 2


@pytest.mark.medium
@pytest.mark.parametrize("crossover", ["bin", "exp"])
@pytest.mark.parametrize(
    "mutant", ["best1", "best2", "rand1", "rand2", "randtobest1", "currenttobest1"]
)
def test_each_strategy_takes_about_as_long_as_scipys(mutant, crossover):
    keys = {"strategy": mutant + crossover, "tol": 1e-5, "polish": False, "updating": "deferred"}
    ours, theirs = (
        one(shifted, BOX, (0.3, 1.4), seed=1, **keys)
        for one in (minimize, optimize.differential_evolution)
    )
    np.testing.assert_allclose(ours.x, [0.3, 1.4], atol=0.01)
    assert (ours.method, ours.success) == ("classic-de", True)
    assert 0.6 < ours.nfev / theirs.nfev < 1.6


@pytest.mark.parametrize(
    ("given", "keys"),
    [
        ([(0.3, 1.4)], {}),
        ([(0.3, 1.4)], {"x0": [1, 1], "mutation": 0.6, "recombination": 1}),
        ([[0.3, 1.4], "rand1exp", 100, 10, 1e-3, (0.4, 0.9), 0.9, 3], {}),
        ([], {"args": [0.3, 1.4], "init": "sobol", "rng": np.random.SeedSequence(1)}),
        ([], {"args": (0.3, 1.4), "init": "halton", "popsize": 3}),
        ([], {"args": (0.3, 1.4), "init": "random", "callback": lambda x, *, convergence: None}),
    ],
)
def test_scipys_arguments(given, keys):
    np.testing.assert_allclose(minimize(shifted, BOX, *given, **keys).x, [0.3, 1.4], atol=1e-5)


@pytest.mark.medium
@pytest.mark.parametrize(
    "args", [[np.array([1, 2.0])], np.array([[1, 2.0]]), [[1, 2]], np.array([1, 2.0]), [1, 2]]
)
@pytest.mark.filterwarnings("ignore:args is")
def test_args_are_unpacked_if_the_function_can_take_them(args):
    result = minimize(lambda x, data: (x[0] - sum(data) / len(data)) ** 2, BOX[:1], args=args)
    assert result.x == pytest.approx([1.5])


def test_args_fill_parameters_that_have_defaults():
    with pytest.warns(UserWarning, match=r"args=tuple\(data\) .* args=\(data,\)") as warned:
        result = minimize(lambda x, a=0, b=0: shifted(x, a, b), BOX, args=[0.3, 1.4])
    assert warned[0].filename == __file__
    assert result.x == pytest.approx([0.3, 1.4], abs=1e-5)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("keys", "success"),
    [
        ({"maxiter": 2}, False),
        ({"maxiter": 2, "strategy": "best1bin"}, False),
        ({"evaluations": 40, "tol": 1e-9}, False),
        ({"maxiter": 100}, True),
        ({"maxiter": 100, "constraints": LinearConstraint([[1, 1]], 0, 1)}, True),
        ({"evaluations": 40}, True),
    ],
)
def test_a_budget_that_ends_before_convergence_is_no_success(keys, success):
    result = minimize(bowl, BOX, **keys)
    assert (result.success, "not converged" in result.message) == (success, not success)


@pytest.mark.parametrize(
    ("keys", "ending"),
    [
        ({"method": "least-squares", "noisy": True}, "excludes noisy; remove one"),
        ({"method": "random", "maxiter": 3}, "remove maxiter"),
        ({}, "name another folder, or resume it with resume=True"),
        ({"resume": True, "maximize": True}, "restore it, or name another folder"),
    ],
)
def test_errors_advise_only_arguments(keys, ending, tmp_path):
    minimize(bowl, BOX, evaluations=20, folder=tmp_path)
    with pytest.raises(ConfigError, match=f"{ending}$"):
        minimize(bowl, BOX, folder=tmp_path, **keys)


def test_a_population_must_fit_into_the_memory_of_the_job(monkeypatch):
    monkeypatch.setattr("paropt_hpc.runs.memory_check._cgroup_limit", lambda: 10**6)
    with pytest.raises(ConfigError, match=r"options\['population'\] = 100000 .* GB of memory"):
        minimize(bowl, BOX, method="de", options={"population": 100_000})


@pytest.mark.medium
def test_a_third_argument_that_can_be_a_guess_is_one():
    def f(x, a=0.3, b=1.4):
        return shifted(x, a, b)

    assert minimize(f, BOX, (1, 2), 1).x.tolist() == [1, 2]
    assert minimize(f, BOX, (1, 2)).x == pytest.approx([0.3, 1.4], abs=1e-5)
    assert minimize(f, BOX, (1,)).x == pytest.approx([1, 1.4], abs=1e-5)
    assert minimize(func=f, bounds=BOX, args=()).x == pytest.approx([0.3, 1.4], abs=1e-5)
    with pytest.raises(ConfigError, match="x0"):
        minimize(f, BOX, (1, 3))


def test_the_first_members_are_given():
    seen, init = [], np.arange(18).reshape(6, 3) / 8
    minimize(lambda x: seen.append(x) or bowl(x), [(0, 2), (1, 1), (0, 2)], [2, 1, 0], 6, init=init)
    np.testing.assert_array_equal(seen, [[2, 1, 0], *np.clip(init, [0, 1, 0], [2, 1, 2])[1:]])


def test_a_strategy_of_the_user_is_resumed(tmp_path):
    def strategy(candidate, population, rng=None):
        assert bowl(population[0]) == bowl(population.T).min()
        one, other = rng.choice(population, 2, replace=False)
        return (population[0] + population[candidate]) / 2 + 0.7 * (one - other)

    run = partial(minimize, bowl, BOX, strategy=strategy)
    run(maxiter=10, polish=False, folder=tmp_path)
    result = run(maxiter=30, polish=False, folder=tmp_path, resume=True)
    assert result.fun == run(maxiter=30, polish=False).fun < 1e-4


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"strategy": "best3bin"}, "one of best1bin, best1exp"),
        ({"strategy": lambda i, x, rng: x[i, :1]}, r"shape \(members, 2\)"),
        ({"mutation": (0.5, 2)}, r"in \[0, 2\)"),
        ({"recombination": 1.5}, r"in \[0, 1\]"),
        ({"init": "grid"}, "one of latinhypercube"),
        ({"init": np.ones((4, 2))}, "at least 5"),
        ({"init": "sobol", "method": "pso"}, "init belongs to"),
    ],
)
def test_refusals_of_scipys_settings(keys, message):
    with pytest.raises(ConfigError, match=message):
        minimize(bowl, BOX, **keys)


@pytest.mark.medium
@pytest.mark.parametrize("method", ["auto", "de", "classic-de"])
def test_infeasible_points_and_penalties_have_not_converged(method):
    corner = LinearConstraint([[1, 1]], 3.99, np.inf)
    assert minimize(bowl, BOX, None, 4000, method, constraints=corner, tol=0.01).success
    flat = minimize(island, [(0, 1)] * 6, [0.75] * 6, 3000, method, args=(len,), tol=0.01)
    assert flat.fun < 0.0015


def test_polishing_reaches_a_constraint():
    below = NonlinearConstraint(sum, -np.inf, 3)
    keys = {"integrality": [1, 0], "init": "halton", "constraints": below}
    result = minimize(shifted, [(0, 5)] * 2, (1.2, 2.6), **keys)
    assert (result.x.tolist(), result.maxcv) == ([1, pytest.approx(2, abs=1e-8)], 0)


def hidden(f):
    return lambda *arguments: f(*arguments)


@pytest.mark.parametrize(
    "decorate",
    [
        lambda f: f,
        lambda f: wraps(f)(hidden(f)),
        pytest.param(hidden, marks=pytest.mark.filterwarnings("ignore:args is")),
    ],
)
@pytest.mark.parametrize(
    "args", [np.ones(3), [1, 2, 3], {"goal": 1}, {}, "a", "ab", b"a", None, sparse.eye(2).tocsr()]
)
def test_args_that_are_one_argument(decorate, args):
    def f(x, data, weight=1.0):
        assert data is args
        return bowl(x)

    assert minimize(decorate(f), BOX, evaluations=20, args=args).failures == {}


@pytest.mark.filterwarnings("ignore:args is")
def test_args_beside_those_that_a_decorator_adds():
    f = wraps(shifted)(lambda *arguments: shifted(*arguments, 1.4))
    assert minimize(f, BOX, args=[0.3]).x == pytest.approx([0.3, 1.4], abs=1e-5)


@pytest.mark.medium
@pytest.mark.parametrize("f", [rosen, lambda x: x @ x])
def test_a_minimum_of_0_meets_a_relative_tolerance(f):
    assert minimize(f, [(-5, 5)] * 3, tol=0.01).success


def test_a_steep_descent_is_no_convergence():
    assert not minimize(lambda x: np.exp(x @ x), [(-9, 9)] * 3, None, 200, tol=1e-9).success
