"""Searches and tunings from their settings files, as the command runs them, on all ranks."""

import sys
from pathlib import Path

import pytest

from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError, DataError, EvaluationError
from paropt_hpc.experiments.optimise import load_tuning, optimise
from paropt_hpc.metaheuristics import Integer, minimize
from paropt_hpc.metaheuristics.folder import read_evaluations
from paropt_hpc.metaheuristics.islands import recording
from paropt_hpc.metaheuristics.minimise import minimise
from paropt_hpc.metaheuristics.settings.config import load_search

SPHERE = """
[objective]
function = "mine_of_ranks:sphere"
[space]
x = { low = -5.0, high = 5.0 }
n = { kind = "integer", low = -3, high = 3 }
mode = { kind = "categorical", choices = ["good", "bad"] }
[algorithm]
name = "de"
population = 20
[budget]
generations = 60
target = 1e-6
"""

MINE = """
import time

def sphere(values):
    return (values["x"] - 1) ** 2 + values["n"] ** 2 + (values["mode"] == "bad")

def broken(values):
    time.sleep(0.01)
    raise RuntimeError("out of licences")

def compiled(row):
    return (row[0] - 1) ** 2 + row[1] ** 2 + row[2] ** 2
"""


@pytest.fixture
def here(comm, folder, monkeypatch):
    """Change to one folder for all ranks."""
    monkeypatch.chdir(folder)
    monkeypatch.syspath_prepend(str(folder))
    if comm.rank == 0:
        Path("sphere.toml").write_text(SPHERE)
        Path("mine_of_ranks.py").write_text(MINE)
    comm.barrier()
    yield
    sys.modules.pop("mine_of_ranks", None)
    monkeypatch.undo()  # leave the folder before it is deleted


@pytest.mark.medium
@pytest.mark.parametrize(
    "settings",
    [
        ["objective.kind=vectorised", "islands.count=3"],
        pytest.param(
            ["objective.isolate=true", "objective.time_limit=20.0", "run.evaluator=manager"],
            marks=pytest.mark.mpi(min_size=2),
        ),
        pytest.param(
            [
                "objective.function=mine_of_ranks:compiled",
                "objective.kind=compiled",
                "objective.rows=true",
            ],
            marks=pytest.mark.mpi(min_size=2),
        ),
        ["islands.count=4", "islands.asynchronous=true", "islands.topology=complete"],
    ],
)
def test_objectives_and_islands_find_the_minimum(comm, here, report_faults, settings):
    summary = minimise(load_search(Path("sphere.toml"), ["run.dir=runs/it", *settings]), comm)
    asynchronous = Path("runs/it/migration.jsonl").exists()
    faults = [] if summary["best_f"] < 0.1 else [f"{summary}"]
    if asynchronous != ("islands.asynchronous=true" in settings):
        faults.append("the migration log is missing, or unexpected")
    report_faults(faults)


@pytest.mark.medium
@pytest.mark.parametrize("machines", [1, 2])
@pytest.mark.parametrize("settings", [["islands.count=2"], ["run.evaluator=manager"]])
def test_the_table_of_evaluations_equals_that_of_one_rank(
    comm, here, report_faults, monkeypatch, settings, machines
):
    settings = ["budget.generations=8", "run.evaluations=true", *settings]
    monkeypatch.setattr(recording, "_machine", lambda: str(comm.rank % machines))
    summary = minimise(load_search(Path("sphere.toml"), ["run.dir=runs/it", *settings]), comm)
    faults = []
    if comm.rank == 0:
        alone = load_search(Path("sphere.toml"), ["run.dir=runs/one", *settings])
        minimise(alone, SerialCommunicator())
        ours, expected = (sorted(lines_without_seconds(name)) for name in ("it", "one"))
        if ours != expected or len(ours) != summary["kept"] + 1:
            faults = [f"{ours} is not {expected}, {summary['kept']} kept"]
        if [path.name for path in Path("runs/it").glob("*.csv")] != ["evaluations.csv"]:
            faults.append("files of other machines are left")
    report_faults(faults)


@pytest.mark.parametrize("members", [1, 4])
def test_ranks_that_a_generation_leaves_idle(comm, here, report_faults, caplog, members):
    settings = ["algorithm.name=sa", f"algorithm.population={members}", "budget.generations=2"]
    minimise(load_search(Path("sphere.toml"), settings), comm)
    idle = comm.rank == 0 and members < comm.size
    said = f"set run.parallel = {comm.size}, and no population" in caplog.text
    report_faults([] if said == idle else [caplog.text])


@pytest.mark.parametrize("evaluator", ["rows", "manager"])
def test_failures_end_the_search_within_a_generation(comm, here, report_faults, evaluator):
    few = ["run.max_failures=3", f"run.evaluator={evaluator}", "algorithm.population=90"]
    settings = ["run.dir=runs/it", "objective.function=mine_of_ranks:broken", *few]
    with pytest.raises(EvaluationError, match=r"in a row have failed.*out of licences"):
        minimise(load_search(Path("sphere.toml"), settings), comm)
    lines = len(lines_without_seconds("it")) - 1
    report_faults([] if lines <= 3 + 6 * (comm.size - 1) else [f"{lines} evaluations"])


def lines_without_seconds(name):
    text = Path("runs", name, "evaluations.csv").read_text()
    return [line.rpartition(",")[0] for line in text.splitlines()]


@pytest.mark.mpi(min_size=3)
@pytest.mark.medium
def test_tuning_with_two_ranks_per_trial(comm, here, report_faults):
    if comm.rank == 0:
        Path("digits.toml").write_text("[train]\nepochs = 3\nbatch = 60\n[model]\nhidden = [24]\n")
        Path("tune.toml").write_text(
            '[tune]\ntrain = "digits.toml"\nsampler = "sobol"\npruner = "asha"\ntrials = 6\n'
            'ranks_per_trial = 2\ndir = "runs/tune"\n'
            '[space]\n"train.lr" = { low = 1e-4, high = 1.0, log = true }\n'
        )
    comm.barrier()
    summary = optimise(load_tuning(Path("tune.toml")), comm)
    faults = []
    if comm.rank == 0:
        _, records = read_evaluations(Path("runs/tune"))
        if sorted(record.number for record in records) != [*range(6)]:
            faults.append(f"{records}")
        if min((r.values[0] for r in records if r.values), default="none") != summary["best_f"]:
            faults.append(f"{summary}")
    report_faults(faults)


@pytest.mark.medium
@pytest.mark.parametrize("method", ["auto", "random"])
@pytest.mark.parametrize("noisy", [False, True])
def test_one_call_shares_the_evaluations(comm, folder, report_faults, method, noisy):
    calls = []

    def bowl(x):
        calls.append(x)
        return (x**2).sum()

    arguments = bowl, [Integer(-5, 5)] * 2, [4, 4], 100, method
    result = minimize(*arguments, noisy=noisy, folder=folder, verify=False)
    counts = comm.gather_scalars(len(calls))
    alone = minimize(*arguments, noisy=noisy, comm=SerialCommunicator())
    shared = counts.sum() == result.nfev and counts[method == "random" :].all()
    report_faults([] if shared and str(result) == str(alone) else [f"{counts}: {result}, {alone}"])


@pytest.mark.medium
@pytest.mark.parametrize("evaluator", ["rows", "manager"])
def test_reused_points_do_not_change_the_result(comm, here, report_faults, monkeypatch, evaluator):
    settings = [
        "space.x.step=2.0",
        "islands.count=2",
        "budget.generations=30",
        "budget.target=-1.0",
    ]
    config = load_search(Path("sphere.toml"), [*settings, f"run.evaluator={evaluator}"])
    summary = minimise(config, comm)
    monkeypatch.setattr(type(config), "avoids_repeats", False)
    plain = minimise(config, SerialCommunicator())
    few = summary["evaluations"] - summary["reused"] <= 6 * 7 * 2 * min(comm.size, 2)
    report_faults([] if few and summary["best_row"] == plain["best_row"] else [f"{summary}"])


SMALL = """
objective.command = "sh -c 'echo {n}; test {n} -gt 5'"
space.n = { kind = "integer", low = 1, high = 30 }
algorithm = { name = "de", population = 8 }
budget.generations = 2
run.dir = "small"
"""


def search_small(comm, *assignments):
    with comm.raise_on_all_ranks():
        if comm.rank == 0:
            Path("small.toml").write_text(SMALL)
    summary = minimise(load_search(Path("small.toml"), assignments), comm)
    comm.barrier()
    return summary


def test_islands_on_several_ranks_evaluate_no_point_twice(comm, here):
    summary = search_small(comm, "islands.count=4")
    columns, records = read_evaluations(Path("small"))
    points = {columns.space.decode(record.row)["n"] for record in records}
    assert len(points) == len(records) == summary["evaluations"] - summary["reused"]


def test_folders_have_their_numbers_also_without_a_table(comm, here):
    search_small(comm, "objective.keep=all", "run.evaluations=false", "run.dir=bare")
    search_small(comm)
    columns, records = read_evaluations(Path("small"))
    for record in records:
        printed = Path(f"bare/evaluations/evaluation-{record.number}/paropt.stdout").read_text()
        assert int(printed) == columns.space.decode(record.row)["n"]


@pytest.mark.parametrize("error", [ConfigError, DataError])
def test_a_used_folder_raises_what_either_scheduler_has_raised(comm, here, error):
    search_small(comm)
    with pytest.raises(error, match="already holds"):
        search_small(comm)
