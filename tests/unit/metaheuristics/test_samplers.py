import math
import os
import signal
import sys

import numpy as np
import pytest

from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError, StoppedError
from paropt_hpc.metaheuristics import (
    SAMPLERS,
    Binary,
    Budget,
    Categorical,
    Columns,
    Integer,
    Permutation,
    Pruner,
    Random,
    Real,
    Record,
    Sobol,
    Space,
    Status,
    TrialTable,
    make_sampler,
    run_trials,
    study_of,
)
from paropt_hpc.metaheuristics.history.record import best_of

pytest.importorskip("optuna")
SPACE = Space(
    {
        "rate": Real(1e-4, 1, log=True),
        "layers": Integer(1, 3),
        "kind": Categorical(["sgd", "adam"]),
        "bias": Binary(),
        "weights": Real(0, 1, size=2),
    }
)
GP = pytest.param("gp", marks=[pytest.mark.torch, pytest.mark.slow])
ALL = [GP if name == "gp" else name for name in SAMPLERS]
MODELS = [name for name in ALL if name not in ("random", "sobol", "halton", "grid")]


def value_of(params):
    distance = math.log10(params["rate"] / 0.01) ** 2 + ((params["weights"] - 0.3) ** 2).sum()
    return distance + params["layers"] + (params["kind"] == "sgd") + params["bias"]


def run(sampler, count, first=0, value=value_of):
    """Ask and tell, one after another."""
    records = []
    for number in range(first, first + count):
        row = sampler.space.encode(sampler.space.decode(sampler.suggest(number)))
        records.append(Record(number, row, [value(sampler.space.decode(row))]))
        sampler.tell(records[-1])
    return records


def rows(records):
    return np.array([record.row for record in records])


@pytest.mark.parametrize("name", ALL)
def test_suggestions_lie_in_the_space_and_repeat_with_the_seed(name):
    first, again, other = (rows(run(make_sampler(name, SPACE, seed=s), 15)) for s in (1, 1, 2))
    np.testing.assert_array_equal(first, again)
    assert (first != other).any() == (name != "grid")
    assert ((first >= SPACE.lower) & (first <= SPACE.upper)).all()
    assert len(np.unique(first, axis=0)) > 10


@pytest.mark.medium
@pytest.mark.parametrize("name", ALL)
def test_a_resumed_search_makes_the_same_suggestions(name):
    options = {"steady-ga": {"population": 5}, "tpe-cmaes": {"explore": 12}}.get(name, {})
    whole = run(make_sampler(name, SPACE, seed=3, **options), 30)
    resumed = make_sampler(name, SPACE, seed=3, **options)
    for record in whole[:18]:
        resumed.tell(record)
    rtol = 1e-5 if name == "gp" else 1e-11  # its fit stops at a tolerance
    np.testing.assert_allclose(rows(run(resumed, 12, first=18)), rows(whole[18:]), rtol=rtol)


def test_refining_resumes_a_search_of_several_ranks():
    """Its evaluations have ended in another order than they were suggested in."""
    space = Space({"x": Real(-5, 5, size=3)})
    options = {"seed": 1, "explore": 40}

    def distance(x):
        return float(((x - 1) ** 2).sum())

    before = run(make_sampler("tpe-cmaes", space, **options), 100, value=lambda p: distance(p["x"]))
    resumed = make_sampler("tpe-cmaes", space, **options)
    for number in [*range(40), *np.random.default_rng(1).permutation(60) + 40]:
        resumed.tell(before[number])
    after = run(resumed, 60, first=100, value=lambda p: distance(p["x"]))
    assert min(r.values[0] for r in after) < 0.2 * min(r.values[0] for r in before)


def test_a_constraint_that_holds_by_far_is_no_better():
    def distance(trial):
        x, y = trial.params["x"], trial.params["y"]
        return [x * x + y * y, 1 - x]  # the minimum is 1, at x = 1

    space = Space({"x": Real(-5, 5), "y": Real(-5, 5)})
    sampler = make_sampler("tpe-cmaes", space, constrained=True, explore=30)
    records = run_trials(SerialCommunicator(), distance, sampler, Budget(evaluations=100))
    assert 1 <= best_of(records).values[0] < 1.5


@pytest.mark.medium
@pytest.mark.parametrize("name", MODELS)
def test_models_learn_and_avoid_running_points(name):
    """They find better values than random points, and do not suggest a running point again."""
    count = 25 if name == "gp" else 80
    found = [
        np.mean([min(r.values[0] for r in run(make_sampler(kind, SPACE, seed=s), count))
                 for s in range(1 if name == "gp" else 3)])
        for kind in (name, "random")
    ]  # fmt: skip
    assert found[0] < found[1]
    sampler = make_sampler(name, SPACE)
    run(sampler, 12)
    assert len(np.unique([sampler.suggest(number) for number in range(12, 20)], axis=0)) == 8
    sampler.tell(Record(12, SPACE.lower, [], Status.RAISED))
    sampler.tell(Record(13, SPACE.lower, [], Status.PRUNED, reports=[(1, 5.0)]))
    assert sampler.suggest(20) is not None


@pytest.mark.medium
@pytest.mark.parametrize("name", ["tpe", "steady-ga"])
def test_several_objectives_and_constraints(name):
    space = Space({"x": Real(-5, 5)})
    sampler = make_sampler(name, space, outputs=2, constrained=True)
    records = []
    for number in range(100):
        row = sampler.suggest(number)
        x = row[0]
        records.append(Record(number, row, [x * x, (x - 2) ** 2, max(0.0, 1 - x)]))
        sampler.tell(records[-1])
    late = rows(records[50:])
    assert np.mean((late >= 1) & (late <= 2)) > 0.3  # a tenth of the space


def test_steady_ga_keeps_the_members_with_the_largest_hypervolume():
    """Also among equal points, and always both ends of the front."""

    def hypervolume(points, worst=1e3):
        area, lowest = 0.0, worst
        for first, second in sorted(points):
            area += (worst - first) * max(0.0, lowest - second)
            lowest = min(lowest, second)
        return area

    space = Space({"x": Real(0, 1)})
    for seed in range(20):
        both = np.sort(np.random.default_rng(seed).integers(0, 9, (2, 8)), axis=1)
        front = [(float(a), float(b)) for a, b in zip(both[0], both[1][::-1], strict=True)]
        sampler = make_sampler("steady-ga", space, outputs=2, population=7)
        for number, point in enumerate(front):
            sampler.tell(Record(number, np.array([number / 8]), point))
        best = max(hypervolume(front[:i] + front[i + 1 :]) for i in range(8))
        assert hypervolume(map(tuple, sampler._f)) == best


def test_suggestions_do_not_depend_on_the_order_of_asking():
    for name in ("random", "sobol", "grid"):
        later = make_sampler(name, SPACE, seed=3).suggest(7)
        sampler = make_sampler(name, SPACE, seed=3)
        np.testing.assert_array_equal([sampler.suggest(n) for n in range(8)][7], later)


def test_a_grid_has_all_combinations_once():
    space = Space({"rate": Real(1e-4, 1, log=True), "n": Integer(1, 2), "kind": Categorical("ab")})
    grid = make_sampler("grid", space, points=3)
    points = [space.decode(grid.suggest(number)) for number in range(grid.limit)]
    assert grid.limit == 3 * 2 * 2 == len({str(point) for point in points})
    assert np.allclose(sorted({point["rate"] for point in points}), [1e-4, 1e-2, 1])


def test_sobol_points_are_spread_more_evenly_than_random_ones():
    space = Space({"x": Real(0, 1), "y": Real(0, 1)})

    def emptiest(sampler):
        points = np.array([sampler.suggest(number) for number in range(256)])
        return np.histogram2d(*points.T, bins=8, range=[[0, 1]] * 2)[0].min()

    assert emptiest(Sobol(space)) >= 2
    assert emptiest(Random(space)) == 0


def judged(pruner, number, value):
    """Report `value` at four steps; return the evaluation as it is in the table."""
    reports = []
    for step in range(1, 5):
        reports.append((step, value))
        if pruner.prunes(number, *reports[-1]):
            return Record(number, np.zeros(1), [], Status.PRUNED, reports=reports)
    return Record(number, np.zeros(1), [value], Status.OK, reports=reports)


@pytest.mark.parametrize("name", ["asha", "hyperband", "median"])
def test_a_pruner_ends_bad_trials_also_after_a_resume(name):
    pruner, records = Pruner(name, first=1, factor=2), []
    for number in range(12):
        records.append(judged(pruner, number, float(number)))  # the first is the best
        pruner.tell(records[-1])
    statuses = [record.status for record in records]
    assert statuses[0] == Status.OK
    assert statuses.count(Status.PRUNED) >= 5
    resumed = Pruner(name, first=1, factor=2)
    for record in records:
        resumed.tell(record)
    for number in range(12, 24):
        record = judged(pruner, number, 20.0 - number)
        again = judged(resumed, number, 20.0 - number)
        assert (record.status, record.reports) == (again.status, again.reports)
        pruner.tell(record)
        resumed.tell(again)


@pytest.mark.parametrize("name", ["median", "asha"])
def test_a_pruner_first_acts_at_its_first_step(name):
    pruner = Pruner(name, first=3)
    for number in range(6):
        pruner.tell(Record(number, SPACE.lower, [0.0], reports=[(step, 0.0) for step in (1, 2, 3)]))
    assert [pruner.prunes(6, step, 1.0) for step in (1, 2, 3)] == [False, False, True]


def test_catcma_learns_from_all_evaluations_of_an_earlier_run():
    """Also if several had run at the same time, so that it would suggest other points now."""
    sampler, waiting, ended = make_sampler("catcma", SPACE, seed=3), {}, []
    for number in range(80):
        waiting[number] = sampler.suggest(number)
        if len(waiting) == 5:
            first = min(waiting)
            row = waiting.pop(first)
            ended.append(Record(first, SPACE.encode(SPACE.decode(row)), [float(np.sum(row))]))
            sampler.tell(ended[-1])
    resumed = make_sampler("catcma", SPACE, seed=3)
    for record in ended:
        resumed.tell(record)
    assert resumed._cma.generation == sampler._cma.generation > 3
    np.testing.assert_allclose(resumed.suggest(99), sampler.suggest(99), atol=0.5)


def test_the_best_trial_of_a_study_is_feasible():
    records = [Record(0, SPACE.lower, [1.0, 2.5]), Record(1, SPACE.lower, [4.0, 0.0])]
    assert study_of(records, Columns(SPACE, constrained=True)).best_trial.number == 1


def test_a_failure_after_a_signal_is_repeated_by_the_next_search(tmp_path):
    def objective(trial):
        if trial.number == 2 and not signalled:
            signalled.append(os.kill(os.getpid(), signal.SIGTERM))
            raise RuntimeError("killed together with the search")
        return 1.0

    def search():
        table = TrialTable(Columns(SPACE, reports=True), tmp_path / "evaluations.csv", resume=True)
        budget = Budget(evaluations=4)
        return run_trials(SerialCommunicator(), objective, Random(SPACE), budget, table=table)

    signalled = []
    with pytest.raises(StoppedError, match="SIGTERM after 2 evaluations"):
        search()
    assert [record.status for record in search()] == [Status.OK] * 4


def test_a_table_becomes_a_study_of_optuna():
    records = [*run(Random(SPACE), 5), Record(5, SPACE.lower, [], Status.RAISED)]
    study = study_of(records, Columns(SPACE))
    assert [trial.state.name for trial in study.trials] == ["COMPLETE"] * 5 + ["FAIL"]
    for trial, record in zip(study.trials, records[:5], strict=False):
        point = SPACE.decode(record.row)
        assert trial.value == record.values[0]
        assert (trial.params["rate"], trial.params["kind"]) == (point["rate"], point["kind"])
        assert trial.params["weights[1]"] == point["weights"][1]


def test_missing_packages_and_bad_settings_are_named(monkeypatch):
    order = Space({"order": Permutation(3)})
    for name, text in (("tpe", "Optuna supports no"), ("catcma", "use 'ga'"), ("grid", "no perm")):
        with pytest.raises(ConfigError, match=text):
            make_sampler(name, order)
    with pytest.raises(ConfigError, match="sampler must be one of catcma"):
        make_sampler("best", SPACE)
    with pytest.raises(ConfigError, match="algorithm 'tpe' has no option 'start'"):
        make_sampler("tpe", SPACE, start=3)
    with pytest.raises(ConfigError, match="at least 2 points"):
        make_sampler("grid", SPACE, points=1)
    with pytest.raises(ConfigError, match="factor at least 2"):
        Pruner("asha", factor=1)
    for module, name, text in (
        ("torch", "gp", "needs torch"),
        ("optuna", "tpe", "needs Optuna"),
        ("cmaes", "catcma", "needs cmaes"),
    ):
        monkeypatch.setitem(sys.modules, module, None)
        with pytest.raises(ConfigError, match=text):
            make_sampler(name, SPACE).suggest(0)


def test_a_study_of_a_maximisation_has_the_largest_value_as_its_best():
    records = run(Random(SPACE), 5)
    study = study_of(records, Columns(SPACE, maximize=True))
    assert study.best_value == max(record.values[0] for record in records)
