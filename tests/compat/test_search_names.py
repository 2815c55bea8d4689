"""Programs written against the search and the tuning of release 2dad7c3."""

import ctypes
import importlib
from pathlib import Path

import numpy as np
import pytest

from paropt_hpc import experiments
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError, EvaluationError
from paropt_hpc.metaheuristics import (
    Budget,
    Categorical,
    Compiled,
    Genetic,
    Integer,
    Real,
    Search,
    Space,
    make,
)

pytestmark = pytest.mark.filterwarnings("ignore:.* is deprecated; use:DeprecationWarning")
COMM = SerialCommunicator()
SPACE = Space({"x": Real(0, 1), "hidden": Categorical([(8,), (8, 8)])})


@pytest.fixture
def tuning():
    return importlib.import_module("paropt_hpc.tuning")


def reporting(trial):
    for step in (1, 2, 3):
        trial.report(step, trial.params["x"] + 1 / step)
    assert len(trial.steps) == 3
    assert isinstance(trial.params["hidden"], tuple)
    return trial.params["x"]


@pytest.mark.parametrize("name", ["random", "halton", "grid", "tpe"])
def test_a_tuning_prunes_and_resumes(tuning, name, tmp_path):
    def run(trials, path):
        table, sampler = tuning.TrialTable(path, resume=True), tuning.make_sampler(name, SPACE, 1)
        return tuning.tune(
            COMM, reporting, sampler, trials=trials, pruner=tuning.ASHA(), table=table
        )

    with pytest.warns(DeprecationWarning, match="use .*paropt_hpc.metaheuristics"):
        first = run(4, tmp_path / "trials.jsonl")
    resumed, whole = run(12, tmp_path / "trials.jsonl"), run(12, None)
    assert resumed[:4] == first
    assert [(r.params, r.steps) for r in resumed] == [(r.params, r.steps) for r in whole]
    assert {record.state for record in whole} == {"complete", "pruned"}


def test_importance_is_the_explained_variance(tuning):
    space = Space({"x": Real(0, 1), "y": Real(0, 1)})
    records = tuning.tune(COMM, lambda trial: trial.params["y"], tuning.Grid(space))
    assert tuning.importance(space, records) == pytest.approx({"y": 1, "x": 0})


def test_a_sampler_of_the_user_may_suggest_anything(tuning):
    class Own(tuning.Sampler):
        limit = 2

        def suggest(self, number):
            return tuning.samplers.Suggestion({"x": 7.5, "note": "höhe"}, budget=number + 1)

    records = tuning.tune(COMM, lambda trial: trial.params["x"] * trial.budget, Own(SPACE))
    assert [(r.value, r.params["note"]) for r in records] == [(7.5, "höhe"), (15, "höhe")]


def test_failures_and_a_missing_limit_end_a_tuning(tuning):
    with pytest.raises(EvaluationError, match="ZeroDivisionError"):
        tuning.tune(COMM, lambda _: 1 / 0, tuning.Random(SPACE), trials=9, max_failures=2)
    with pytest.raises(ConfigError, match="trials"):
        tuning.tune(COMM, reporting, tuning.Random(SPACE))


def test_a_grid_has_the_integers_of_then(tuning):
    grid = tuning.Grid(Space({"n": Integer(1, 16, log=True)}))
    assert [grid.suggest(n).params["n"] for n in range(grid.limit)] == [1, 2, 4, 8, 16]


@pytest.mark.parametrize("keys", [[], ["tune.schedule=none"]])
def test_loaded_settings_tune_a_training(tmp_path, monkeypatch, keys):
    monkeypatch.chdir(tmp_path)
    Path("a.toml").write_text("train.epochs = 1")
    Path("b.toml").write_text('tune.train = "a.toml"\nspace."train.lr" = {low = 0.01, high = 0.1}')
    config = experiments.load_tuning(Path("b.toml"), ["tune.sampler=halton", *keys])
    assert (config.tune.schedule, config.tune.objective) == ("none", "test_error")
    config = config.model_copy(update={"tune": config.tune.model_copy(update={"trials": 2})})
    _, records = experiments.tune_training(config, COMM)
    assert [record.state for record in records] == ["complete"] * 2


def test_a_compiled_function_is_an_objective():
    kind = ctypes.CFUNCTYPE(ctypes.c_double, ctypes.POINTER(ctypes.c_double), ctypes.c_int64)
    with pytest.warns(DeprecationWarning, match="OMP_NUM_THREADS"):
        objective = Compiled(kind(lambda x, _: (x[0] - 0.3) ** 2), threads=2, repeatable=False)
    search = Search(COMM, make("de", Space.box([0], [1]), population=10), objective)
    assert not search.evaluator.objective.repeatable
    assert search.run(Budget(generations=30)).best_x == pytest.approx([0.3], abs=1e-3)


def test_a_subclass_may_list_its_state_in_a_tuple():
    class Own(Genetic):
        _state = (*Genetic._state, "age")
        age = 0

    saved, loaded = Own(SPACE), Own(SPACE)
    saved.advance(lambda x: x[:, 0], 2)
    saved.age = 5
    loaded.load_state_dict(saved.state_dict())
    assert loaded.age == 5
    np.testing.assert_array_equal(loaded.ask(), saved.ask())
