"""What the commands print and write when they run on two ranks."""

import json
import platform
import sys
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import mpi4py
import pytest
from command_line import lines_of

from paropt_hpc import __version__
from paropt_hpc.cli import console, experiment, machine, search, search_output, train, tune
from paropt_hpc.cluster import installation
from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.folder import read_evaluations
from paropt_hpc.runs import read_metrics, read_summary

pytestmark = pytest.mark.ranks(2, only=True)

TRAINING = """
data = { train = "rows.csv", label = "label" }
train = { epochs = 3, batch = 20 }
model.hidden = [4]
"""


@pytest.fixture
def write(world):
    """Return a function by which rank 0 writes a file for all ranks."""

    def written(name, text):
        if world.rank == 0:
            Path(name).write_text(text)
        world.barrier()
        return Path(name)

    return written


@pytest.fixture
def printed(comm, world, folder, write, capsys, monkeypatch):
    """Let the commands use `comm` in one folder; return a function that gives rank 0's lines."""
    monkeypatch.setenv("COLUMNS", "200")
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.setattr(console, "on_terminal", lambda stream: False)
    for command in experiment, machine, search, train:
        monkeypatch.setattr(command, "world", lambda: nullcontext(comm))
    # The real ones import large libraries.
    monkeypatch.setattr(train, "plot_training", lambda folder: folder)
    monkeypatch.setattr(search_output, "find_spec", lambda name: None)
    monkeypatch.setattr(search_output, "importance", lambda c, _: dict.fromkeys(c.names, 1.0))

    def lines():
        first, second = world.allgather(capsys.readouterr().out)
        assert second == ""
        return lines_of(first)

    with monkeypatch.context() as inside:
        inside.chdir(folder)
        write("rows.csv", "a,label\n" + "".join(f"{i % 7},{i % 7 // 4}\n" for i in range(100)))
        write("base.toml", TRAINING)
        yield lines


def test_info_names_the_hosts_and_the_one_that_differs(comm, printed, monkeypatch):
    monkeypatch.setattr(platform, "node", lambda: ("n7", "n3")[comm.rank])
    monkeypatch.setattr(installation, "assumed_network", lambda: ("RDMA", "TCP")[comm.rank])
    monkeypatch.setattr(installation, "cores_per_rank", lambda ranks: 12 // ranks)
    monkeypatch.setattr(installation, "requested_rule", lambda: None)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", ("0", "")[comm.rank])
    machine.info()
    lines = printed()
    assert lines[0].startswith(f"ok paropt-hpc {__version__}")
    assert lines[1:5] == [
        "ok ranks 2 on 2 node(s) (n7: 1, n3: 1)",
        "ok network n7: assumed to be RDMA",
        "n3: assumed to be TCP",
        "ok cores 6 for this rank, OMP_NUM_THREADS 1",
    ]
    (library,) = (line for line in lines if line.startswith("ok MPI library "))
    assert library.endswith(f", mpi4py {mpi4py.__version__}")
    assert "ok tasks 2, one rank each" in lines
    assert "-- GPUs rank 1 on n3 sees none, others do" in lines


def test_info_checks_the_folder_and_the_number_of_ranks(printed, monkeypatch):
    machine.info(Path("runs/new"))
    assert printed() == []
    assert Path("runs/new").is_dir()
    with pytest.raises(ConfigError, match=r"cannot write into rows\.csv/new: Not a directory"):
        machine.info(Path("rows.csv/new"))
    monkeypatch.setenv("PAROPT_RANKS", "3")
    with pytest.raises(ConfigError, match="2 ranks, but PAROPT_RANKS is 3"):
        machine.info(Path("runs/new"))


def test_optimize_prints_the_best_points_once(printed, write, monkeypatch):
    parabola = SimpleNamespace(f=lambda point: (point["x"] - 2.75) ** 2)
    monkeypatch.setitem(sys.modules, "parabola", parabola)
    settings = """
    objective.function = "parabola:f"
    space.x = { low = 0.0, high = 4.0 }
    algorithm = { name = "grid", points = 5 }
    run.plots = false
    """
    search.optimize(write("s.toml", settings))
    lines = printed()
    assert lines[1:3] == ["best value 0.0625", "evaluations 5"]
    assert lines[-3:] == ["value 0.0625 0.5625 1.5625", "x 3 2 4 100%", "results in runs/s"]
    assert read_summary(Path("runs/s"))["ranks"] == 2


def test_train_counts_the_steps_of_all_ranks_together(printed):
    train.train_command(Path("base.toml"))
    lines = printed()
    # 80 of the 100 rows are for training. The layers have 1 x 4 and 4 x 2 weights, and biases.
    assert lines[:4] == ["result", "ranks 2", "parameters 18", "steps 12"]
    assert lines[-1] == "model and results in runs/base"


def test_a_resumed_training_ends_like_a_whole_one(printed):
    base, in_parts = Path("base.toml"), ["run.dir=parts", "checkpoint.every_epochs=1"]
    train.train_command(base, assignments=["run.dir=whole"])
    train.train_command(base, assignments=[*in_parts, "train.epochs=1"])
    printed()
    (first,) = read_metrics(Path("parts"))
    train.train_command(base, assignments=in_parts, resume=True)
    assert "steps 12" in printed()
    whole, parts = read_metrics(Path("whole")), read_metrics(Path("parts"))
    assert [epoch["loss"] for epoch in parts] == [epoch["loss"] for epoch in whole]
    assert parts[0] == first  # with its time, so the first epoch has not run again


def test_a_trace_has_the_steps_of_both_ranks(printed):
    train.train_command(Path("base.toml"), trace=Path("line.json"))
    assert printed()[-1].startswith("timeline in line.json;")
    events = json.loads(Path("line.json").read_text())["traceEvents"]
    steps = [event["tid"] for event in events if event["name"] == "compute"]
    assert sorted(steps) == 12 * [0] + 12 * [1]


def test_tune_finds_the_setting_that_trains_longest(printed, write):
    settings = """
    tune = { train = "base.toml", sampler = "grid", pruner = "none", figure = "final_loss" }
    space."train.epochs" = { kind = "categorical", choices = [1, 9, 2] }
    """
    tune.tune(write("epochs.toml", settings))
    lines = printed()
    assert (lines[2], lines[-1]) == ("evaluations 3", "results in runs/epochs")
    assert "train.epochs 9 2 1 100%" in lines
    assert len(read_evaluations(Path("runs/epochs"))[1]) == 3


def test_one_run_of_an_experiment_has_its_own_settings_and_folder(printed, write):
    settings = """
    base = "base.toml"
    target.value = 0.5
    repeats = 2
    axes = { "train.batch" = [40, 10], ranks = [1, 2] }
    """
    experiment.experiment_command(write("sweep.toml", settings), run=7)
    assert printed() == []
    (summary,) = Path("runs/sweep").glob("*/summary.json")
    assert summary.parent.name == "batch-10-ranks-2-seed-1"
    assert read_summary(summary.parent).items() >= {"ranks": 2, "steps": 24}.items()
