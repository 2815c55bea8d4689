"""Trainings, searches and experiments lose nothing that is stored in their folder."""

import errno
import shutil
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import numpy as np
import pytest
from failing_files import FailingFiles
from faulty_calls import LINKS, files_below

from paropt_hpc import minimize
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError, DataError, ParoptError, UsedFolderError
from paropt_hpc.experiments.optimise import load_tuning, optimise
from paropt_hpc.experiments.runner import check_settings, run_sweep
from paropt_hpc.experiments.sweep import config_of, load_sweep
from paropt_hpc.metaheuristics.history.last_results import LastResults
from paropt_hpc.plotting.plots import plot_training
from paropt_hpc.runs import RunFolder, read_metrics, read_summary
from paropt_hpc.runs.checkpoint import saved_steps
from paropt_hpc.train import Config, data_checksums, load_config, train

SETTINGS = """
data.train = "data.npz"
model.name = "softmax"
train.epochs = 2
train.batch = 100
checkpoint.every_epochs = 1
"""
RUN = Path("run")
MINE = b"a week of work"


@pytest.fixture(autouse=True)
def place(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_data()
    Path("fit.toml").write_text(SETTINGS)


def write_data(last=0.0):
    x = np.random.default_rng(0).normal(size=(200, 3))
    x[-1, 0] = last
    np.savez("data.npz", x=x, y=x[:, 1] > 0)


def training(*assignments, **run):
    given = [f"run.{key}=true" for key, value in run.items() if value]
    config = load_config(Path("fit.toml"), ["run.dir='run'", *given, *assignments])
    return train(config, SerialCommunicator())


def search(evaluations=16, method="de", calls=None, **options):
    def bowl(x):
        if calls is not None:
            calls.append(x)
        return float(x @ x)

    size = {"population": 8} if method == "de" else {}
    return minimize(
        bowl, [(-1, 1)] * 2, method=method, options=size, evaluations=evaluations, folder=RUN,
        comm=SerialCommunicator(), **options,
    )  # fmt: skip


def contents():
    return {path: path.read_bytes() for path in RUN.rglob("[!.]*") if path.is_file()}


def put(*names):
    for path in (RUN / name for name in names):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(MINE)
    return {RUN / name: MINE for name in names}


@contextmanager
def running(name):
    """Let another process hold a lock of the run folder."""
    code = "import sys, pathlib; from paropt_hpc.runs import FolderLock as L; "
    code += "lock = L(pathlib.Path(sys.argv[1]), sys.argv[2]); print(flush=True); input()"
    command = [sys.executable, "-c", code, str(Path(name).parent), Path(name).name]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as job:
        job.stdout.readline()
        try:
            yield
        finally:
            job.communicate(b"\n")


def resume_training():
    return training("train.epochs=3", resume=True).final_loss, len(read_metrics(RUN))


def resume_search(method):
    calls = []
    result = search(24, method, calls, resume=True)
    assert len(calls) <= 9 + 3  # of the stored evaluations, only three are checked
    return result.fun


KINDS = {
    "training": (training, resume_training),
    "islands": (search, lambda: resume_search("de")),
    "sampler": (lambda: search(method="random"), lambda: resume_search("random")),
}


@pytest.mark.medium
@pytest.mark.parametrize("code", [errno.EIO, errno.EACCES], ids=errno.errorcode.get)
@pytest.mark.parametrize("kind", KINDS)
def test_an_error_at_any_file_call_of_a_resumed_run_loses_nothing(kind, code, monkeypatch):
    begin, resume = KINDS[kind]
    begin()
    shutil.copytree(RUN, "stored")
    files = FailingFiles(monkeypatch, RUN)
    expected = resume()
    for number in range(0, files.calls, 3):
        shutil.rmtree(RUN)
        shutil.copytree("stored", RUN)
        files.fail(code, after=number, times=3)
        if code == errno.EIO:
            assert resume() == expected
        else:
            with suppress(ParoptError):
                assert resume() == expected
        files.heal()
        assert kind == "sampler" or saved_steps(RUN / "checkpoints")
        assert resume() == expected


@pytest.mark.parametrize("kind", ["training", "islands"])
def test_a_run_whose_checkpoints_are_all_damaged_is_refused(kind):
    begin, resume = KINDS[kind]
    begin()
    for path in RUN.glob("checkpoints/*/*.npz"):
        path.write_bytes(b"x")
    before = contents()
    with pytest.warns(match="is damaged"), pytest.raises(DataError, match="damaged"):
        resume()
    assert contents() == before


def test_last_results_are_not_dropped_after_an_error(monkeypatch):
    RUN.mkdir()
    last = LastResults(RUN / "evaluations.csv")
    last.write(1, 7, [0.5], {"values": [1.0], "seconds": 9})
    FailingFiles(monkeypatch, RUN).fail(name="json", times=4)
    assert [number for number, *_ in last.read()] == [7]


@pytest.mark.parametrize("kind", LINKS)
@pytest.mark.parametrize("start", [training, search])
def test_overwriting_spares_linked_checkpoints_and_files_of_our_names(kind, start):
    start()
    other = (RUN / "checkpoints").rename("other")
    mine = put("checkpoints/step-00000000/rank-00007.npz", "checkpoints/.step-00000001.tmp/a.npz")
    for one in other.glob("step-*"):
        LINKS[kind](one.absolute(), RUN / "checkpoints" / one.name)
    before = files_below(other)
    training(overwrite=True)
    assert files_below(other) == before != {}
    assert contents().items() >= mine.items()


@pytest.mark.parametrize("run", [{}, {"resume": True}, {"overwrite": True}], ids=str)
def test_files_of_the_user_outlive_trainings_and_searches(run):
    mine = put("checkpoints/epoch=9.ckpt", "checkpoints/step-9/a.pt", "residuals.csv", "fit.png")
    training(**run)
    training(overwrite=True)
    assert contents().items() >= mine.items()
    shutil.rmtree(RUN)
    mine = put("checkpoints/epoch=9.ckpt", "model.npz", "simulated.jsonl", "defaults.json")
    search(resume="resume" in run)
    search(24, resume=True)
    assert contents().items() >= mine.items()


@pytest.mark.parametrize("run", [{}, {"resume": True}, {"overwrite": True}], ids=str)
@pytest.mark.parametrize("name", ["model.npz", "summary.json", "metrics.jsonl", "defaults.json"])
def test_a_training_refuses_to_replace_a_file_of_the_user(name, run):
    RUN.mkdir()
    np.savez(RUN / "model.npz", weights=np.ones(3)) if name == "model.npz" else put(name)
    before = contents()
    with pytest.raises(UsedFolderError):
        training(**run)
    assert contents() == before


def test_overwriting_removes_the_old_results_at_once():
    training()
    RunFolder(RUN, Config(), Config(run={"overwrite": True}).run).close()
    assert {path.name for path in contents()} == {"config.toml", "metrics.jsonl", "defaults.json"}


def test_a_plot_replaces_ours_but_not_the_users():
    pytest.importorskip("matplotlib")
    training()
    assert plot_training(RUN) == plot_training(RUN) == RUN / "loss.png"
    unmarked = (RUN / "loss.png").read_bytes().replace(b"paropt-hpc", b"earlier...")
    (RUN / "loss.png").write_bytes(unmarked)
    assert plot_training(RUN) == RUN / "loss.png"
    mine = put("loss.png")
    assert plot_training(RUN) == plot_training(RUN) == RUN / "loss-paropt.png"
    assert contents().items() >= mine.items()


@pytest.mark.parametrize("has_checkpoints", [True, False])
def test_a_finished_training_is_resumed_only_with_its_settings_and_data(has_checkpoints):
    first = training()
    if not has_checkpoints:
        shutil.rmtree(RUN / "checkpoints")
    before = contents()
    with pytest.raises(ConfigError, match=r"train\.lr was"):
        training("train.lr=0.003", resume=True)
    if not has_checkpoints:
        with pytest.raises(ConfigError, match="has 2 epochs"):
            training("train.epochs=1", resume=True)
    write_data(last=1.0)
    with pytest.raises(DataError, match=r"data\.train, data\.npz, has changed"):
        training(resume=True)
    assert contents() == before
    write_data()
    assert training(resume=True).final_loss == first.final_loss
    assert training("train.epochs=3", resume=True).epochs == 3


def test_a_huge_file_is_sampled_from_its_first_to_its_last_byte(monkeypatch):
    monkeypatch.setattr(data_checksums, "_BLOCK", 4)
    monkeypatch.setattr(data_checksums, "_MAX_BLOCKS", 3)

    def changed(index):
        Path("huge").write_bytes(bytes(i == index for i in range(100)))
        return data_checksums.checksum(Path("huge"))

    noticed = [index for index in range(100) if changed(index) != changed(None)]
    assert noticed == [*range(4), *range(48, 52), *range(96, 100)]


def test_a_training_does_not_resume_a_search():
    search(method="random")
    before = contents()
    with pytest.raises(ConfigError, match="holds no training"):
        training(resume=True)
    assert contents() == before


def test_a_training_without_test_samples_reports_no_accuracy():
    assert training("data.test_fraction=1e-9").test_accuracy is None
    assert read_summary(RUN)["test_accuracy"] is read_metrics(RUN)[0]["test_accuracy"] is None


def tuning(*assignments):
    Path("tune.toml").write_text(
        'tune = {train = "fit.toml", sampler = "random", trials = 2, dir = "run", resume = true}\n'
        'space."train.lr" = {low = 0.01, high = 0.1}'
    )
    return optimise(load_tuning(Path("tune.toml"), assignments), SerialCommunicator())


def test_a_tuning_is_not_resumed_over_other_data():
    assert tuning()["best_f"] == tuning()["best_f"]
    write_data(last=1.0)
    with pytest.raises(ConfigError, match=r"data\.train \(size and checksum\) was"):
        tuning()


@pytest.mark.medium
def test_a_whole_search_and_the_parts_of_a_tuning_exclude_each_other():
    part = "tune.parts=2", "tune.part=0"
    RUN.mkdir()
    with running("run/.lock-1"):
        tuning(*part)
        before = contents()
        for second in (tuning, lambda: training(overwrite=True)):
            with pytest.raises(ConfigError, match="in use by"):
                second()
    with running("run/.lock"), pytest.raises(ConfigError, match="in use by"):
        tuning(*part)
    assert contents() == before


@pytest.mark.parametrize("method", ["de", "random"])
def test_a_search_stops_once_another_job_has_taken_its_folder(method):
    class Calls(list):
        def append(self, x):
            super().append(x)
            if len(self) == 10:
                (RUN / ".lock").write_text("Slurm job 7 on host other\n")
                self.stored = contents()

    with pytest.raises(ConfigError, match="Slurm job 7 on host other has taken"):
        search(40, method, calls := Calls())
    assert contents() == calls.stored


def test_a_training_stops_once_another_job_has_taken_its_folder():
    stored = {}

    def take(*_):
        (RUN / ".lock").write_text("Slurm job 7 on host other\n")
        stored.update(contents())

    config = load_config(Path("fit.toml"), ["run.dir='run'"])
    with pytest.raises(ConfigError, match="has taken"):
        train(config, SerialCommunicator(), take)
    assert contents() == stored
    assert not read_metrics(RUN)


@pytest.mark.medium
def test_an_experiment_minds_changed_data_and_running_jobs():
    path = Path("sweep.toml")
    path.write_text('base = "fit.toml"\ntarget.value = 0.5\nrepeats = 2\naxes.ranks = [1]')
    sweep = load_sweep(path, RUN)
    first, second = sweep.runs()
    train(config_of(sweep, path, first, RUN), SerialCommunicator())
    check_settings(sweep, path, RUN)
    log = put(f"{second.name}/log.txt")
    with running(RUN / second.name / ".lock"), pytest.raises(ConfigError, match="in use by"):
        run_sweep(sweep, path, RUN, lambda *_: None)
    assert contents().items() >= log.items()
    write_data(last=1.0)
    with pytest.raises(DataError, match="has changed"):
        check_settings(sweep, path, RUN)
    Path("data.npz").unlink()
    check_settings(sweep, path, RUN)  # a report needs no data
