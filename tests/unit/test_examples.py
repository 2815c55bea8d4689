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
from suite_grids import mostly_slow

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


@pytest.mark.medium
def test_the_inversion_has_the_exact_misfit_for_about_a_third_of_the_bytes():
    output = mpiexec(4, EXAMPLES / "inversion.py")
    runs = re.findall(r"misfit (\S+) after \d+ calls, (\S+) MB", output)
    assert runs[0][0] == runs[1][0]
    exact, rounded = (float(sent) for _, sent in runs)
    assert rounded < 0.4 * exact


@pytest.mark.medium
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


@pytest.mark.medium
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
    assert done.stdout.splitlines()[0].endswith("on an emulated link of 100Gbit,1us:")
    assert DEMO.CHART.stat().st_size > 10_000
    dense, *others = json.loads(DEMO.RESULT.read_text())["rows"]
    whole, skipped = (line.split()[2:] for line in done.stdout.splitlines()[4:6])
    assert (whole[:3], skipped[:3]) == (["10", "51.2", "MB"], ["10", "2.1", "MB"])
    assert whole[4:6] == skipped[4:6]  # the loss and the checksum
    assert dense["bytes"] == pytest.approx(4 * 199_808 * DEMO.STEPS, rel=0.001)
    for run, method in zip(others, ("quantized", "topk", "gossip"), strict=True):
        assert f'method="{method}"' in done.stdout
        assert f"{run['bytes'] / 1e6:.1f} MB" in done.stdout
        assert 0 < (3 if method == "gossip" else 6) * run["bytes"] < dense["bytes"]
        assert run["loss"] < dense["loss"]
        assert run["steps"] <= 1.15 * dense["steps"]
        assert min(dense["accuracy"], run["accuracy"]) > 0.95


@pytest.mark.parametrize(("loss", "end"), [(0.1, " 4.0"), (0.2, "not reached")])
def test_the_demo_gives_a_speedup_only_at_the_same_loss(loss, end):
    dense = {"name": "", "steps": 20, "bytes": 1, "seconds": 6.0, "loss": 0.1, "accuracy": 0.9}
    assert DEMO.line_of(dense | {"seconds": 1.5, "loss": loss}, dense).endswith(end)


@pytest.mark.medium
def test_the_readme_shows_its_first_example_and_what_that_prints(monkeypatch):
    monkeypatch.setenv("PAROPT_LINK", "1Gbit")
    readme, script = (ROOT / "README.md").read_text("utf-8"), EXAMPLES / "regression.py"
    assert "".join(script.read_text().split('"""')[2].split()) in "".join(readme.split())
    assert f"link\n{mpiexec(2, script)}```" in readme


def paropt(*arguments, ranks=1):
    """Run ``paropt`` in the root folder of the repository."""
    launcher = [os.environ.get("PAROPT_MPIEXEC", "mpiexec"), "-n", str(ranks)] * (ranks > 1)
    done = subprocess.run(
        [*launcher, sys.executable, "-m", "paropt_hpc", *arguments],
        capture_output=True, text=True, timeout=200, check=False, cwd=ROOT,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.medium
def test_a_program_is_calibrated(tmp_path, monkeypatch):
    """With few evaluations, since each starts Python: enough for a rough result."""
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")
    few = ["budget.evaluations=96", f"run.dir={tmp_path}/run", "run.plots=false"]
    paropt("optimize", "examples/calibrate.toml", *(f"--set={s}" for s in few), ranks=2)
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert summary["failures"] == {}
    assert abs(summary["best"]["rate"] - 0.35) < 0.15


@pytest.mark.medium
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


@pytest.mark.medium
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


@pytest.mark.medium
def test_thresholds_equal_those_of_an_exhaustive_search(tmp_path):
    pytest.importorskip("skimage")
    command = ["-m", "mpi4py", EXAMPLES / "thresholds.py", "--picture", tmp_path / "classes.png"]
    found, exact = mpiexec(2, *command).splitlines()
    assert (tmp_path / "classes.png").exists()
    assert found.removeprefix("thresholds ") == exact.removeprefix("exhaustive ")


@pytest.mark.medium
def test_a_compiled_move_shortens_the_walks_between_departments():
    summary, *plan = mpiexec(2, "-m", "mpi4py", EXAMPLES / "assignment.py").splitlines()
    before, after = map(int, re.findall(r"\d+", summary))
    assert after < 0.65 * before
    assert sorted(map(int, re.findall(r"\d+", " ".join(plan)))) == [*range(36)]


@pytest.mark.medium
@pytest.mark.parametrize(("name", "most"), [("islands", 1e-6), ("tune_own_loop", 0.01)])
def test_a_search_in_a_script_comes_close_to_the_minimum(name, most):
    assert float(mpiexec(2, "-m", "mpi4py", EXAMPLES / f"{name}.py").split()[-1]) <= most


@pytest.mark.medium
def test_some_features_are_better_than_all():
    command = ["-m", "mpi4py", EXAMPLES / "feature_selection.py", "--generations", "4"]
    output = mpiexec(2, *command).splitlines()
    everything, chosen = (float(line.rpartition(" ")[2]) for line in output[:2])
    assert chosen < everything


@pytest.mark.medium
@pytest.mark.parametrize("bits", mostly_slow([4, 1], but=[0]))
def test_a_program_of_mpi4py_gains_compression(bits):
    output = mpiexec(2, "-m", "mpi4py", EXAMPLES / "mpi4py_training.py", str(bits))
    result, *_, advice = output.splitlines()
    assert advice.startswith("recommendation: ")
    accuracy, megabytes = map(float, re.findall(r"[\d.]+", result))
    assert accuracy >= 95
    assert 8e6 * megabytes / (600 * 74 * 256) < bits + 0.5
