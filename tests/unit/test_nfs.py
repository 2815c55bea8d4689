"""Each reader sees at once what another host has written, although this host has looked before."""

import os
import shutil
import threading
import time
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from paropt_hpc import Averager, Checkpointer, minimize
from paropt_hpc._util import nfs
from paropt_hpc.cluster import follow_jobs, submission
from paropt_hpc.cluster.supervisor import loop, restart_state
from paropt_hpc.cluster.supervisor.decisions import Ending
from paropt_hpc.cluster.supervisor.restart_state import RestartState
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError, ParoptError, UsedFolderError
from paropt_hpc.experiments import pinned_defaults, runner
from paropt_hpc.metaheuristics import Program
from paropt_hpc.metaheuristics.folder import read_evaluations
from paropt_hpc.metaheuristics.warm_start import earlier_files
from paropt_hpc.runs import RunFolder, read_metrics, read_summary
from paropt_hpc.settings import read_toml
from paropt_hpc.train import Config
from paropt_hpc.train.config import predates_defaults
from paropt_hpc.train.data.files import existing

RUN = Path("runs/new")


@pytest.fixture
def client(nfs_client, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return nfs_client(tmp_path)


def write(client, files):
    with client.elsewhere():
        for name, text in files.items():
            Path(name).parent.mkdir(parents=True, exist_ok=True)
            Path(name).write_text(text)


def test_a_name_seems_missing_until_we_look_again(client):
    assert not nfs.exists(RUN / "file")
    write(client, {RUN / "file": ""})
    assert not (RUN / "file").exists()
    assert nfs.exists(RUN / "file")


def test_a_visible_name_costs_no_further_question(client, monkeypatch):
    write(client, {"file": ""})
    monkeypatch.setattr(os, "scandir", None)
    assert nfs.exists(Path("file"))


def test_refresh_reveals_appended_and_deleted_files(client):
    write(client, {RUN / "grows": "a", RUN / "goes": ""})
    assert (RUN / "grows").stat().st_size == 1
    assert (RUN / "goes").exists()
    write(client, {RUN / "grows": "ab"})
    with client.elsewhere():
        (RUN / "goes").unlink()
    assert ((RUN / "grows").stat().st_size, (RUN / "goes").exists()) == (1, True)
    nfs.refresh(RUN / "grows")
    assert ((RUN / "grows").stat().st_size, (RUN / "goes").exists()) == (2, False)


def test_refresh_follows_a_link(client):
    Path("latest").symlink_to(RUN)
    assert not RUN.exists()
    write(client, {RUN / "file": ""})
    nfs.refresh(Path("latest/file"))
    assert (RUN / "file").exists()


def test_refresh_leaves_pipes_and_bad_paths_alone(tmp_path):
    os.mkfifo(pipe := tmp_path / "pipe")
    (tmp_path / "loop").symlink_to("loop")
    writer = threading.Thread(target=pipe.write_text, args=["a = 1"])
    writer.start()
    for name in "pipe", "pipe/below", "loop", "nul\0", "x" * 5000:
        nfs.refresh(tmp_path / name)
    assert read_toml(pipe) == {"a": 1}
    writer.join()


def outcome():
    return runner.outcome(RUN.parent, SimpleNamespace(name=RUN.name))


def is_refused_by_submit():
    with suppress(ConfigError):
        return submission.check_folder(RUN)
    return True


READERS = {
    "summary": ("summary.json", '{"a": 1}', lambda: read_summary(RUN), {"a": 1}),
    "metrics": ("metrics.jsonl", '{"a": 1}\n', lambda: read_metrics(RUN), [{"a": 1}]),
    "settings": ("a.toml", "a = 1", lambda: read_toml(RUN / "a.toml"), {"a": 1}),
    "defaults": ("config.toml", "", lambda: predates_defaults(RUN), True),
    "data": ("a.csv", "", lambda: existing(RUN / "a.csv"), RUN / "a.csv"),
    "earlier": ("a.csv", "", lambda: earlier_files(str(RUN / "a.csv")), [RUN / "a.csv"]),
    "done run": ("summary.json", "{}", outcome, "done"),
    "failed run": (runner.FAILURE, "", outcome, "failed"),
    "sweep": (
        "generation.json",
        '{"generation of defaults": 2}',
        lambda: pinned_defaults.of_sweep(RUN),
        2,
    ),
    "submit": ("summary.json", "{}", is_refused_by_submit, True),
    "result": ("done", "1", lambda: bool(loop._stamp(str(RUN / "done"))), True),
    "notes": ("n", '{"zero_exits": [], "status": 3}', lambda: RestartState(RUN / "n").status, 3),
}


@pytest.mark.parametrize("has_folder", [False, True])
@pytest.mark.parametrize("reader", READERS)
def test_a_reader_that_has_looked_too_early_finds_the_file(client, reader, has_folder):
    name, text, read, expected = READERS[reader]
    if has_folder:
        write(client, {RUN / "other": ""})
    with suppress(ParoptError, FileNotFoundError):
        assert read() != expected
    write(client, {RUN / name: text})
    assert read() == expected


def test_a_sweep_notices_that_a_failed_run_is_tried_again(client):
    write(client, {RUN / runner.FAILURE: ""})
    assert outcome() == "failed"
    with client.elsewhere():
        shutil.rmtree(RUN)
    assert outcome() == "missing"


def test_the_supervisor_notices_a_result_that_was_written_in_place(client):
    write(client, {"done": ""})
    assert loop._stamp("done") is None
    write(client, {"done": "1"})
    assert loop._stamp("done")


def test_a_checkpoint_that_another_node_has_overwritten_counts_as_progress(client):
    write(client, {"checkpoint": "old"})
    begun = Path("checkpoint").stat().st_ctime + 1e-4
    assert "changed no file" in restart_state.why_no_progress(Ending(75), begun, "log")
    time.sleep(0.02)  # a tick of the file system's clock
    write(client, {"checkpoint": "new"})
    assert not restart_state.why_no_progress(Ending(75), begun, "log")


def test_the_inputs_of_a_program_may_have_been_missing_in_an_earlier_job(client):
    assert not any(Path(name).exists() for name in ("inputs", "tools"))
    write(client, {"inputs/value": "7", "tools/solver.sh": "cat inputs/value"})
    program = Program("sh tools/solver.sh {x0}", copies=["inputs/value"])
    assert program(np.ones(1)) == 7
    program.close()


def test_results_that_another_host_has_appended_are_not_overwritten(client):
    write(client, {RUN / "metrics.jsonl": ""})
    assert not (RUN / "metrics.jsonl").stat().st_size
    write(client, {RUN / "metrics.jsonl": "{}\n"})
    with pytest.raises(UsedFolderError):
        RunFolder(RUN, Config(), Config().run)


def test_a_reader_finds_the_checkpoints_of_a_running_job(client):
    with pytest.raises(ParoptError, match="there is no checkpoint"):
        Checkpointer.read_ranks(RUN)
    with client.elsewhere():
        writer = Checkpointer(RUN, Averager(SerialCommunicator()))
    for step in range(1, 5):
        with client.elsewhere():
            writer.step(np.full(3, step))
            writer.save()
        assert Checkpointer.read_ranks(RUN)[0].tolist() == 3 * [step]
    writer.close()


def test_a_search_resumes_what_another_host_has_begun(client):
    calls = []

    def search(evaluations):
        def bowl(x):
            calls.append(x)
            return x @ x

        options = {"method": "cmaes", "comm": SerialCommunicator(), "polish": False, "resume": True}
        return minimize(bowl, [(-1, 1)] * 2, evaluations=evaluations, folder=RUN, **options)

    assert not RUN.exists()
    with client.elsewhere():
        first = search(40)
    new = search(80).nfev
    assert new == len(calls) - 3 > first.nfev  # three calls check stored points
    assert len(read_evaluations(RUN)[1]) == new


def test_the_output_of_a_program_on_another_node_counts_as_new(client, tmp_path):
    output = tmp_path / "shared" / "value"
    program = Program(f"sh -c 'mkdir -p {output.parent}; echo {{x0}} >> {output}'", output=output)
    assert [program(np.array([x])) for x in (1.0, 2.0, 3.0)] == [1, 2, 3]
    program.close()


def test_a_file_that_a_program_on_another_node_overwrites_is_saved(client, tmp_path):
    write(client, {"input": "precious"})
    program = Program("sh -c 'echo {x0} | tee input'", links=["input"], folder="evaluations")
    assert program(np.ones(1)) == 1
    program.close()
    assert [one.read_text() for one in tmp_path.glob("evaluations/original-*")] == ["precious"]


@pytest.mark.parametrize("name", ["job-7.out", "logs/chosen.out"])
def test_following_shows_the_log_of_a_job_that_fails_at_once(client, monkeypatch, tmp_path, name):
    states = ["FAILED", "PENDING"]

    def describe(*_):
        if (state := states.pop()) == "FAILED":
            write(client, {name: "no such module\n"})
        return [{"JobState": state, "StdOut": str(tmp_path / name)}]

    monkeypatch.setattr(follow_jobs._Controller, "describe", describe)
    shown = []
    follow_jobs.follow(SimpleNamespace(folder=tmp_path, name="job"), "7", shown.append, pause=0)
    assert shown == ["job 7: PENDING", "no such module", "job 7: FAILED"]
