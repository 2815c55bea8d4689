"""A new search fits the schedule of its algorithm to the budget, and a resumed one keeps it."""

from pathlib import Path
from statistics import median

import pytest

from paropt_hpc import minimize
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.metaheuristics import ALGORITHMS, Integer
from paropt_hpc.metaheuristics.minimise import minimise, with_schedule
from paropt_hpc.metaheuristics.settings.config import SearchConfig, load_saved
from paropt_hpc.settings import validate

STEERED = {"cooling": "steered"}
FEW = {"starts": 20, **STEERED}
BERLIN = Path(__file__).parents[3] / "benchmarks/search/tsplib/berlin52.tsp"


def settings(algorithm, budget, **tables):
    base = {"objective": {"benchmark": "sphere", "dimension": 2}, "algorithm": algorithm}
    return validate(SearchConfig, base | {"budget": budget} | tables, "test")


def run(name, budget, **tables):
    return minimise(settings({"name": name}, budget, **tables), SerialCommunicator())


@pytest.mark.parametrize(
    ("name", "given", "budget", "added"),
    [
        ("sa", {}, {"evaluations": 1000}, {"population": 5, "steps": 200, **FEW}),
        ("sa", {}, {"evaluations": 7}, {"population": 1, "steps": 7, "starts": 1, **STEERED}),
        ("sa", {}, {"evaluations": 10**6}, {"population": 20, "steps": 50_000, **STEERED}),
        (
            "sa",
            {},
            {"evaluations": 10**9, "target": 1.0},
            {"population": 20, "steps": 2000, **STEERED},
        ),
        ("sa", {}, {"evaluations": 500, "generations": 50}, {"population": 10, "steps": 50, **FEW}),
        ("sa", {}, {"generations": 50}, {"steps": 50, **STEERED}),
        ("sa", {}, {"seconds": 5.0}, {}),
        ("sa", {"population": 8}, {"evaluations": 1000}, {"steps": 125, **STEERED}),
        ("sa", {"population": 8, "end_temperature": 1.0}, {"evaluations": 1000}, {"steps": 125}),
        ("sa", {"cooling": "adaptive"}, {"evaluations": 1000}, {"steps": 50}),
        ("sa", {"steps": 70}, {"evaluations": 1000}, {}),
        ("lshade", {}, {"evaluations": 1000}, {"budget": 1000, "restart": True}),
        ("lshade", {}, {"evaluations": 1000, "generations": 20}, {}),
        ("tpe-cmaes", {}, {"evaluations": 60}, {"explore": 24}),
    ],
)
def test_only_unset_options_follow_from_the_budget(name, given, budget, added):
    config = settings({"name": name} | given, budget)
    assert with_schedule(config, config.columns().space).algorithm.options() == given | added


def test_islands_of_several_algorithms_fit_their_shares(tmp_path):
    keys = {"islands": {"count": 3}, "run": {"dir": str(tmp_path)}}
    run(["sa", "lshade", "de"], {"evaluations": 600}, **keys)
    assert load_saved(tmp_path).algorithm.options() == {
        "steps": 10,
        "budget": 200,
        "restart": True,
        **STEERED,
    }


@pytest.mark.medium
@pytest.mark.parametrize("first", [{"evaluations": 60}, {"target": 1e9}])
@pytest.mark.parametrize("name", ["sa", "lshade"])
def test_a_resumed_search_keeps_its_schedule_or_its_lack_of_one(name, first, tmp_path):
    folder = {"dir": str(tmp_path), "resume": True}
    run(name, first, run=folder)
    saved = load_saved(tmp_path).algorithm
    assert bool(saved.options()) == ("evaluations" in first)
    resumed = run(name, {"evaluations": 120}, run=folder)
    config = settings(saved.model_dump(), first)
    (whole,) = config.build_method(*config.objective_and_space(), exact_budget=False)
    while whole.evaluations < 120:
        whole._paropt_fit_to_budget(120, 120 - whole.evaluations)
        whole.tell(x := whole.ask(), (x**2).sum(axis=1))
    assert resumed["best_row"] == whole.best_x.tolist()


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(3))
def test_annealing_ends_cold(seed):
    box, comm = [(-5.12, 5.12)] * 10, SerialCommunicator()
    assert minimize(lambda x: x @ x, box, method="sa", seed=seed, comm=comm).fun < 1e-3


@pytest.mark.slow
def test_annealing_finds_a_short_tour():
    keys = {"budget": {"evaluations": 20_000}, "objective": {"tsplib": str(BERLIN)}}
    assert median(run("sa", run={"seed": i}, **keys)["best_f"] for i in range(3)) < 1.11 * 7542


def test_a_tolerance_is_not_met_by_a_single_chain():
    result = minimize(
        lambda x: x @ x,
        [(-5, 5)] * 10,
        method="sa",
        comm=SerialCommunicator(),
        evaluations=200,
        tol=0.01,
    )
    assert (result.nfev, result.success) == (200, False)


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(3))
def test_a_single_chain_leaves_a_start_that_fails(seed):
    def f(x):
        return (x - 3) @ (x - 3) if (x > 1).all() else float("nan")

    keys = {"method": "sa", "comm": SerialCommunicator(), "evaluations": 300, "seed": seed}
    assert minimize(f, [(-5, 5)] * 3, **keys).fun < 0.5


def valley(x):
    return (100 * (x[1:] - x[:-1] ** 2) ** 2 + (1 - x[:-1]) ** 2).sum()


def raised(method, bounds, folder, budget=300, **keys):
    """Resume a short search with ten times its budget."""
    keys |= {"method": method, "folder": folder, "resume": True, "comm": SerialCommunicator()}
    minimize(valley, bounds, evaluations=budget, **keys)
    return minimize(valley, bounds, evaluations=10 * budget, **keys)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("method", "bounds", "generations"),
    [
        ("lshade", [(-5, 5)] * 3, 300),
        ("sa", [(-5, 5)] * 3, 600),
        ("sa", Integer(-9, 9, size=3), 2000),
    ],
)
def test_a_raised_budget_gets_another_schedule(method, bounds, generations, tmp_path):
    whole = raised(method, bounds, tmp_path / "whole")
    assert whole.nit < generations
    assert whole.fun < 0.5

    def interrupt(intermediate_result):
        return intermediate_result.nit == whole.nit - 100

    assert not raised(method, bounds, tmp_path / "cut", callback=interrupt).success
    keys = {"folder": tmp_path / "cut", "resume": True, "comm": SerialCommunicator()}
    resumed = minimize(valley, bounds, None, 3000, method, **keys)
    assert (resumed.x.tolist(), resumed.nit) == (whole.x.tolist(), whole.nit)


@pytest.mark.medium
def test_collapsed_members_that_may_not_restart_have_converged(tmp_path):
    result = raised("lshade", [(-5, 5)] * 3, tmp_path, 540, options={"restart": False})
    assert result.message == "the algorithm has converged"
    assert result.nit < 5400


def registered(monkeypatch, base, **members):
    kind = type("Mine", (type("Between", (ALGORITHMS[base],), {}),), {"name": "mine", **members})
    monkeypatch.setitem(ALGORITHMS, "mine", kind)


def options_for(name):
    config = settings({"name": name}, {"evaluations": 900})
    return with_schedule(config, config.objective_and_space()[1]).algorithm.model_extra


@pytest.mark.parametrize("passes_on", [False, True])
@pytest.mark.parametrize("base", ["sa", "lshade", "shared-sa"])
def test_a_registered_subclass_inherits_its_schedule(base, passes_on, monkeypatch):
    def init(self, space, *, own=1, **options):
        ALGORITHMS[base].__init__(self, space, **options)

    registered(monkeypatch, base, **({"__init__": init} if passes_on else {}))
    assert options_for("mine") == options_for(base) != {}
    assert run("mine", {"evaluations": 900})["best_f"] < 1e-3


def test_a_subclass_keeps_a_length_of_its_own(monkeypatch):
    def init(self, space, *, seed=0, steps=77):
        ALGORITHMS["sa"].__init__(self, space, seed=seed, steps=steps)

    registered(monkeypatch, "sa", __init__=init)
    assert options_for("mine") == {}
