"""Trainings and searches that lose a rank, and later get it back."""

import itertools
import shutil
import signal
import sys
import time
from types import SimpleNamespace

import pytest

from paropt_hpc.errors import DataError, StoppedError
from paropt_hpc.metaheuristics import evaluation_name
from paropt_hpc.metaheuristics.folder import read_evaluations
from paropt_hpc.metaheuristics.islands.asynchronous import SeparateCheckpoints
from paropt_hpc.metaheuristics.minimise import minimise
from paropt_hpc.metaheuristics.settings.config import SearchConfig
from paropt_hpc.metaheuristics.trials import recording, scheduler
from paropt_hpc.train import Config, Trainer

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.medium]

TOPK = {"compress": {"method": "topk", "density": 0.1}}
TRAININGS = [
    TOPK | {"exchange": {"scheme": "reselect"}},
    TOPK | {"strategy": {"name": "localsgd", "period": 3}},
    TOPK | {"strategy": {"name": "choco"}},
    TOPK | {"strategy": {"name": "parameter-server", "staleness_policy": "drop"}},
    TOPK
    | {
        "strategy": {
            "name": "parameter-server",
            "staleness_policy": "speculate",
            "synchronous_steps": 2,
        }
    },
    {"strategy": {"name": "gossip", "tracking": True}},
    {"strategy": {"name": "gossip", "topology": "torus", "bits": 4, "overlap": True}},
    *({"strategy": {"name": name}} for name in ("allreduce", "gossip", "push-sum", "async-gossip")),
]
DE = {"algorithm": {"name": "de", "population": 6}}
# Other replacements fill so small a population with copies, which are not evaluated.
ISLANDS = {"count": 3, "interval": 1, "size": 1, "replacement": "nearest"}
SEARCHES = [
    DE,
    DE | {"run": {"evaluator": "manager"}},
    DE | {"islands": ISLANDS},
    DE | {"islands": ISLANDS | {"asynchronous": True}},
    DE | {"islands": ISLANDS | {"asynchronous": True, "count": 2, "interval": 2}},
    *({"algorithm": {"name": name}} for name in ("random", "sobol", "tpe")),
]


def stop_twice(comm, run):
    """Run on all ranks, then without the last; both runs must stop."""
    for size in (comm.size, comm.size - 1):
        with comm.split(int(comm.rank < size)) as part:
            if comm.rank < size:
                with pytest.raises(StoppedError):
                    run(part)
        comm.barrier()


@pytest.mark.parametrize("settings", TRAININGS, ids=str)
def test_a_training_ends_as_well_as_an_undisturbed_one(comm, folder, settings):
    settings = settings | {"train": {"epochs": 4, "batch": 96}, "model": {"hidden": [64]}}
    whole = Trainer(Config.model_validate(settings), comm).run()
    config = Config.model_validate(settings | {"run": {"dir": str(folder), "resume": True}})

    def run(part):
        stop = lambda *_: signal.raise_signal(signal.SIGTERM)  # noqa: E731
        Trainer(config, part, on_epoch=stop).run()

    stop_twice(comm, run)
    resumed = Trainer(config, comm).run()
    assert resumed.steps == whole.steps
    assert resumed.final_loss < 1.5 * whole.final_loss


@pytest.mark.parametrize("settings", SEARCHES, ids=str)
def test_a_search_repeats_no_evaluation(comm, world, folder, monkeypatch, settings):
    """As after a kill, the checkpoint of the stop is missing."""
    calls, stop_at, save = [], [], SeparateCheckpoints.save

    def cost(point):
        time.sleep(0.002)
        if not evaluation_name().startswith("check"):
            calls.append(tuple(point.values()))
        if len(calls) in stop_at:
            signal.raise_signal(signal.SIGTERM)
        return sum(value**2 for value in point.values())

    def run(part):
        stop_at[:] = [len(calls) + 14]
        try:
            minimise(config, part)
        finally:
            for checkpoint in [*folder.glob("checkpoints/step-*")] if part.rank == 0 else ():
                shutil.rmtree(checkpoint)

    monkeypatch.setitem(sys.modules, "resized", SimpleNamespace(cost=cost))
    monkeypatch.setattr(SeparateCheckpoints, "save", lambda *given, last: last or save(*given))
    settings = settings | {
        "objective": {"function": "resized:cost"},
        "space": {name: {"low": -5.0, "high": 5.0} for name in "abcdef"},
        "budget": {"evaluations": 144},
        "run": settings.get("run", {}) | {"dir": str(folder), "resume": True},
    }
    config = SearchConfig.model_validate(settings)
    stop_twice(comm, run)
    stop_at.clear()
    assert minimise(config, comm)["evaluations"] == 144
    everything = [*itertools.chain(*world.allgather(calls))]
    assert len(everything) == len(read_evaluations(folder)[1]) <= 144


@pytest.mark.parametrize("again", ["resume", "overwrite"])
def test_results_that_rank_0_has_missed_are_kept(comm, world, folder, monkeypatch, again):
    calls, add, saved = [], recording.Saver.add, []
    for module in recording, scheduler:
        monkeypatch.setattr(module, "WRITE_AT_ONCE", 0.01)

    def cost(point):
        time.sleep(0.02)
        calls.extend([point["x"]] * evaluation_name().startswith("evaluation"))
        return {"value": point["x"], "twice": 2 * point["x"]}

    def add_three(saver, records):
        if len(saved) >= 3:
            add(saver, records if comm.size == 1 else [])  # it has no worker that could save them
            raise DataError("rank 0 is lost")
        saved.extend(records)
        add(saver, records)

    monkeypatch.setitem(sys.modules, "resized", SimpleNamespace(cost=cost))
    config = SearchConfig(
        objective={"function": "resized:cost"},
        space={"x": {"low": 0.0, "high": 1.0}},
        algorithm={"name": "random"},
        budget={"evaluations": 10},
        run={"dir": str(folder), again: True},
    )
    monkeypatch.setattr(recording.Saver, "add", add_three)
    with pytest.raises(DataError, match="is lost"):
        minimise(config, comm)
    monkeypatch.setattr(recording.Saver, "add", add)
    if again == "overwrite":
        calls.clear()
    minimise(config, comm)
    assert world.allreduce(len(calls)) == len(records := read_evaluations(folder)[1]) == 10
    assert [one.extras for one in records] == [{"twice": 2 * one.values[0]} for one in records]
    assert not [*folder.glob(".evaluations.csv-*")]
