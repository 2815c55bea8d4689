"""Every example runs."""

import json
import os
import re
import runpy
import subprocess
import sys
import sysconfig
import tomllib
from pathlib import Path
from types import SimpleNamespace

import pytest

from paropt_hpc.runs import read_summary

ROOT = Path(__file__).parents[2]
EXAMPLES = ROOT / "examples"
DEMO = SimpleNamespace(**runpy.run_path(str(EXAMPLES / "demo.py")))


def mpiexec(ranks, *command):
    launcher = [os.environ.get("PAROPT_MPIEXEC", "mpiexec"), "-n", str(ranks), sys.executable]
    done = subprocess.run(
        [*launcher, *command], capture_output=True, text=True, timeout=120, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.medium
@pytest.mark.parametrize("ranks", [1, 3])
def test_a_custom_training_loop_in_numpy(ranks):
    output = mpiexec(ranks, "-m", "mpi4py", EXAMPLES / "own_loop.py")
    assert output == f"{ranks} ranks, weights [1. 0. 0.]\n"


@pytest.mark.slow
def test_a_custom_model_trains(tmp_path, monkeypatch):
    monkeypatch.chdir(EXAMPLES)
    options = ["--set", "model.factory=own_model:make", "--set", "model.options={width = 64}"]
    options += ["--set", f"run.dir={tmp_path / 'run'}", "--set", "train.epochs=3"]
    mpiexec(2, "-m", "mpi4py", "-m", "paropt_hpc", "train", "digits_dense.toml", *options)
    summary = json.loads((tmp_path / "run" / "summary.json").read_text(encoding="utf-8"))
    assert summary["parameters"] == 2 * (64 * 64 + 64) + 64 * 10 + 10
    assert summary["test_accuracy"] > 0.9


@pytest.mark.parametrize("name", ["topk", "rarely", "one_bit", "gossip", "few_bits"])
def test_the_digits_configurations_differ_in_synchronisation_only(name):
    dense, other = (
        tomllib.loads((EXAMPLES / f"digits_{one}.toml").read_text(encoding="utf-8"))
        for one in ("dense", name)
    )
    assert other.items() > dense.items()
    assert other.keys() - dense.keys() <= {"strategy", "compress", "exchange"}


@pytest.mark.slow
def test_the_demo_runs_on_a_fast_link(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PAROPT_LINK", "100Gbit,1us")
    launcher = os.environ.get("PAROPT_MPIEXEC", "mpiexec")
    done = subprocess.run(
        [sys.executable, EXAMPLES / "demo.py", "--mpiexec", launcher],
        capture_output=True,
        text=True,
        timeout=180,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "on an emulated link of 100Gbit,1us:" in done.stdout.splitlines()[-6]
    lines = (done.stdout + done.stderr).splitlines()
    assert [line[:5] for line in lines[1:6]] == [f"[{number}/5]" for number in range(1, 6)]
    assert len(lines) <= 40
    assert (tmp_path / "runs" / "demo.png").stat().st_size > 10_000
    dense, *others = map(read_summary, DEMO.FOLDERS.values())
    for run, fewer_bytes in zip(others, (5.5, 20, 60, 4), strict=True):
        assert run["final_loss"] <= dense["final_loss"]
        assert run["steps"] <= 1.3 * dense["steps"]
        assert dense["bytes_sent_per_rank"] > fewer_bytes * run["bytes_sent_per_rank"]
        assert min(dense["test_accuracy"], run["test_accuracy"]) > 0.95


def write_run(way, steps, seconds, loss):
    DEMO.FOLDERS[way].mkdir(parents=True, exist_ok=True)
    summary = {"steps": steps, "wall_s": seconds, "final_loss": loss, "test_accuracy": 0.9}
    (DEMO.FOLDERS[way] / "summary.json").write_text(json.dumps(summary))


def test_the_demo_gives_a_speedup_only_at_the_same_loss(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_run("dense", 20, 6.0, 0.1)
    write_run("few_bits", 30, 3.0, 0.1)
    write_run("one_bit", 30, 12.0, 0.09)
    write_run("topk", 20, 1.5, 0.1)
    write_run("gossip", 40, 3.0, 0.2)
    assert [" ".join(line.split()) for line in DEMO.verdict("1Gbit").splitlines()] == [
        "To the dense run's final loss, on an emulated link of 1Gbit:",
        "dense all-reduce 20 steps 6.0 s loss 0.1000 accuracy 90.0% speedup 1.00",
        "4-bit quantization 30 steps 3.0 s loss 0.1000 accuracy 90.0% speedup 2.00",
        "low-rank + Top-k, 1 bit 30 steps 12.0 s loss 0.0900 accuracy 90.0% speedup 0.50",
        "Top-k, 1% of the bytes 20 steps 1.5 s loss 0.1000 accuracy 90.0% speedup 4.00",
        "gossip, 4 bits, overlap 40 steps 3.0 s loss 0.2000 accuracy 90.0% not reached",
    ]


@pytest.mark.parametrize(("slower", "epochs"), [(1, 10), (1.25, 13), (9, 20)])
def test_the_runs_continue_until_they_reach_the_dense_loss(tmp_path, monkeypatch, slower, epochs):
    def train(mpiexec, way, epochs, setting):
        write_run(way, epochs, 1.0, (1 if way == "dense" else slower) / epochs)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(DEMO.main.__globals__, "train", train)
    DEMO.train_to_the_same_loss("mpiexec")
    assert [read_summary(one)["steps"] for one in DEMO.FOLDERS.values()] == [10, *[epochs] * 4]


def paropt(*arguments, ranks=1):
    """Run ``paropt`` in the root folder of the repository."""
    launcher = [os.environ.get("PAROPT_MPIEXEC", "mpiexec"), "-n", str(ranks)] * (ranks > 1)
    done = subprocess.run(
        [*launcher, sys.executable, "-m", "paropt_hpc", *arguments],
        capture_output=True, text=True, timeout=200, check=False, cwd=ROOT,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.slow
def test_a_program_is_calibrated(tmp_path, monkeypatch):
    """With few evaluations, since each starts Python: enough for a rough result."""
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")
    few = ["budget.evaluations=96", f"run.dir={tmp_path}/run", "run.plots=false"]
    paropt("optimize", "examples/calibrate.toml", *(f"--set={s}" for s in few), ranks=2)
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert summary["failures"] == {}
    assert abs(summary["best"]["rate"] - 0.35) < 0.15


@pytest.mark.slow
def test_a_compiled_function_is_minimised(tmp_path, monkeypatch):
    source = EXAMPLES / "cost.c"
    command = re.search(r"cc (.*) && paropt", source.read_text())[1].split()
    command[command.index("examples/cost.c")] = str(source)
    monkeypatch.chdir(tmp_path)
    subprocess.run([sysconfig.get_config_var("CC").split()[0], *command], check=True)
    for name in ("cmaes", "de"):
        sets = [f"run.dir={tmp_path / name}", f"algorithm.name={name}", "run.plots=false"]
        sets.append(f"objective.function={tmp_path}/libcost.so:energy")
        paropt("optimize", str(EXAMPLES / "cost.toml"), *(f"--set={one}" for one in sets))
        summary = json.loads((tmp_path / name / "summary.json").read_text())
        assert summary["best_f"] == pytest.approx(-44.06, abs=0.01)


@pytest.mark.slow
def test_the_example_of_tuning(tmp_path):
    few = ["tune.trials=4", f"tune.dir={tmp_path}/run"]
    output = paropt("tune", "examples/tune_digits.toml", *(f"--set={s}" for s in few), ranks=3)
    assert "train.batch" in output
    assert len((tmp_path / "run" / "evaluations.csv").read_text().splitlines()) == 1 + 4


@pytest.mark.slow
def test_the_front_of_a_beam_has_light_and_stiff_designs(tmp_path):
    paropt("optimize", "examples/beam.toml", f"--set=run.dir={tmp_path}/run")
    front = json.loads((tmp_path / "run" / "summary.json").read_text())["front"]
    masses, deflections = zip(*(point["f"] for point in front), strict=True)
    assert len(front) > 30
    assert max(masses) > 5 * min(masses)
    assert max(deflections) > 5 * min(deflections)
    assert (tmp_path / "run" / "evaluations.png").exists()


@pytest.mark.slow
def test_thresholds_equal_those_of_an_exhaustive_search(tmp_path):
    command = ["-m", "mpi4py", EXAMPLES / "thresholds.py", "--picture", tmp_path / "classes.png"]
    found, exact = mpiexec(2, *command).splitlines()
    assert (tmp_path / "classes.png").exists()
    assert found.removeprefix("thresholds ") == exact.removeprefix("exhaustive ")


@pytest.mark.slow
def test_a_compiled_move_shortens_the_walks_between_departments():
    summary, *plan = mpiexec(2, "-m", "mpi4py", EXAMPLES / "assignment.py").splitlines()
    before, after = map(int, re.findall(r"\d+", summary))
    assert after < 0.65 * before
    assert sorted(map(int, re.findall(r"\d+", " ".join(plan)))) == [*range(36)]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "most"), [("islands", 1e-6), ("tune_own_loop", 0.01)])
def test_a_search_in_a_script_comes_close_to_the_minimum(name, most):
    assert float(mpiexec(2, "-m", "mpi4py", EXAMPLES / f"{name}.py").split()[-1]) <= most


@pytest.mark.slow
def test_some_features_are_better_than_all():
    command = ["-m", "mpi4py", EXAMPLES / "feature_selection.py", "--generations", "4"]
    output = mpiexec(2, *command).splitlines()
    everything, chosen = (float(line.rpartition(" ")[2]) for line in output[:2])
    assert chosen < everything


@pytest.mark.slow
@pytest.mark.parametrize("bits", [4, 1])
def test_a_program_of_mpi4py_gains_compression(bits):
    output = mpiexec(2, "-m", "mpi4py", EXAMPLES / "mpi4py_training.py", str(bits))
    result, *_, advice = output.splitlines()
    assert advice.startswith("recommendation: ")
    accuracy, megabytes = map(float, re.findall(r"[\d.]+", result))
    assert accuracy >= 95
    assert 8e6 * megabytes / (600 * 74 * 256) < bits + 0.5
