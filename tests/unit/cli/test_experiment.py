"""Experiments and their jobs on the command line."""

import json
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
from command_line import command_line

from paropt_hpc.cli import experiment
from paropt_hpc.errors import ConfigError, StoppedError
from paropt_hpc.experiments import runner

SWEEP = """
base = "base.toml"
target.value = 0.3
repeats = 2
[axes]
"train.lr" = [0.1, 1e30]
ranks = [1, 2]
"""


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "base.toml").write_text("[train]\nepochs = 1\nbatch = 64\n[model]\nhidden = [8]\n")
    (tmp_path / "sweep.toml").write_text(SWEEP)
    return tmp_path


def paropt(*arguments):
    command = [sys.executable, "-m", "paropt_hpc", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.medium
def test_a_failed_run_is_kept_with_its_reason(folder):
    assert paropt("experiment", "sweep.toml", "--run", "0").returncode == 0
    assert paropt("experiment", "sweep.toml", "--run", "4").returncode == 2
    (reason,) = folder.glob("runs/sweep/*/failed.txt")
    assert reason.parent.name == "lr-1e+30-ranks-1-seed-0"
    assert "the loss is" in reason.read_text()
    done = paropt("experiment", "sweep.toml", "--report")
    assert done.returncode == 0, done.stderr
    assert "lr-1e+30-ranks-1-seed-0 failed: the loss is" in done.stdout
    assert "6 runs have not been made" in done.stdout
    # Runs that have a result or have failed are not submitted again.
    options = ("--ntasks-per-node", "2", "--mpi", "pmix", "--dry-run")
    done = paropt("submit", "sweep.toml", *options)
    assert done.returncode == 0, done.stderr
    assert [
        [
            line
            for line in (folder / f"runs/sweep/job-{n}.sbatch").read_text().split("\n")
            if "--array" in line
        ]
        for n in (1, 2)
    ] == [["#SBATCH --array=1,5"], ["#SBATCH --array=2,3,6,7"]]


@pytest.mark.medium
def test_a_run_needs_its_number_of_ranks(folder):
    done = paropt("experiment", "sweep.toml", "--run", "2")
    assert done.returncode == 2
    assert "run 2 needs 2 ranks, but 1 were started" in done.stderr


@pytest.fixture
def here(folder, monkeypatch, capsys):
    """Return a function that runs the command in this process."""
    written = MagicMock(side_effect=lambda analysis, place: [place / "a.md", place / "a.html"])
    monkeypatch.setattr(experiment, "write_report", written)
    return command_line(experiment, folder, monkeypatch, capsys)


def finish(place):
    epoch = {"epoch": 1, "loss": 1.0, "test_accuracy": 0.5, "wall_s": 3.0}
    summary = epoch | {"epochs": 1, "steps": 40, "bytes_sent_per_rank": 0, "samples_per_s": 900}
    summary |= {"comm_share": 0.25, "comm_variation": 0.1}
    place.mkdir(parents=True, exist_ok=True)
    (place / "metrics.jsonl").write_text(json.dumps(epoch) + "\n")
    (place / "summary.json").write_text(json.dumps(summary))


@pytest.fixture
def started(monkeypatch):
    """Return the commands of the runs, which are not executed; one of them fails."""
    commands = []

    def run(command, stdout, **options):
        commands.append(command)
        place = Path(stdout.name).parent
        if place.name == "lr-0.1-ranks-2-seed-1":
            stdout.write("error: no luck\nbye\n")
            return SimpleNamespace(returncode=3)
        finish(place)
        return SimpleNamespace(returncode=0)

    monkeypatch.setattr(runner, "subprocess", SimpleNamespace(run=run))
    monkeypatch.setattr(runner, "mpiexec", lambda: ["launch"])
    return commands


def test_each_run_is_made_once_and_a_failed_one_again_on_request(here, started):
    out = here("experiment sweep.toml").out
    assert out[2:5] == [
        "3/8 lr-0.1-ranks-2-seed-0: done",
        "4/8 lr-0.1-ranks-2-seed-1: failed",
        "5/8 lr-1e+30-ranks-1-seed-0: done",
    ]
    assert "- lr-0.1-ranks-2-seed-1 failed: status 3: error: no luck" in out
    assert out[-1] == "report in runs/sweep/a.md and runs/sweep/a.html"
    assert [one[:3] == ["launch", "-n", "2"] for one in started] == 2 * [False, False, True, True]
    here("experiment sweep.toml")
    assert len(started) == 8
    here("experiment sweep.toml --retry")
    assert started[8:] == [started[3]]


def test_a_report_runs_nothing(here, started):
    for seed in (0, 1):
        finish(Path(f"own/lr-0.1-ranks-1-seed-{seed}"))
    out = here("experiment sweep.toml --report --dir own").out
    assert started == []
    assert out[1].endswith(" 2 of 2 3 s 1.00 1 0.5000")
    assert "- 6 runs have not been made; the same command makes them" in out
    assert out[-1] == "report in own/a.md and own/a.html"


@pytest.fixture
def training(monkeypatch):
    stand_in = MagicMock()
    monkeypatch.setattr(experiment, "train", stand_in)
    return stand_in


@pytest.mark.parametrize(("number", "rate", "seed"), [(0, 0.1, 0), (5, 1e30, 1)])
def test_one_run_is_chosen_by_its_number_unless_it_is_done(here, training, number, rate, seed):
    here(f"experiment sweep.toml --run {number} --dir own")
    config = training.call_args.args[0]
    assert (config.train.lr, config.run.seed, config.run.resume) == (rate, seed, True)
    assert config.run.dir == f"own/lr-{rate}-ranks-1-seed-{seed}"
    finish(Path(config.run.dir))
    here(f"experiment sweep.toml --run {number} --dir own")
    assert training.call_count == 1


@pytest.mark.parametrize(
    ("number", "text"),
    [
        (-1, "--run must be in 0..7, got -1"),
        (8, "--run must be in 0..7, got 8"),
        (7, "run 7 needs 2 ranks, but 1 were started"),
    ],
)
def test_a_run_that_cannot_be_made_here_is_refused(here, number, text):
    assert here(f"experiment sweep.toml --run={number}", 2).err == [f"paropt: error: {text}"]


@pytest.mark.parametrize("option", ["", "--report", "--run 0"])
def test_a_folder_that_cannot_be_written_is_named(here, option):
    (error,) = here(f"experiment sweep.toml --dir base.toml/new {option}", 2).err
    assert error.endswith("cannot write into base.toml/new: Not a directory; name another folder")


def test_a_file_in_place_of_a_run_is_named_but_hides_no_other_error(here, training):
    Path("own").mkdir()
    Path("own/lr-0.1-ranks-1-seed-0").touch()
    (error,) = here("experiment sweep.toml --dir own", 2).err
    assert "cannot write into own/lr-0.1-ranks-1-seed-0: File exists" in error
    training.side_effect = ConfigError("diverged")
    assert here("experiment sweep.toml --dir own --run 0", 2).err == ["paropt: error: diverged"]


def test_a_failure_is_recorded_but_a_stop_is_not(here, training):
    training.side_effect = [StoppedError("stopped"), ConfigError("diverged")]
    here("experiment sweep.toml --run 1", 75)
    here("experiment sweep.toml --run 4", 2)
    (reason,) = Path("runs/sweep").glob("*/failed.txt")
    assert (reason.parent.name, reason.read_text()) == ("lr-1e+30-ranks-1-seed-0", "diverged\n")
