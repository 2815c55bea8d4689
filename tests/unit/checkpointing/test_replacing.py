"""Several jobs replace the checkpoint of one folder, whatever its locks are worth."""

import errno
import fcntl
import json
import os
import platform
import signal
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from paropt_hpc.checkpointing import replacing
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import DataError, on_every_rank
from paropt_hpc.runs import FolderLock, StopRequest, _save_lock

PROGRAM = Path(__file__).parents[2] / "virtual_cluster/programs/replacing.py"
REMEDY = "$SLURM_ARRAY_TASK_ID"


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "saved"


def save(folder, word, meanwhile=lambda: None):
    def write(subfolder):
        (subfolder / "rank0").write_text(word)
        meanwhile()

    replacing.replace(SerialCommunicator(), folder, {}, write)


def content(folder):
    return (folder / replacing.current_name(folder) / "rank0").read_text()


def stored(folder):
    return sorted(path.read_text() for path in folder.glob("periodic-sync-*/rank0"))


@pytest.fixture
def stalled(folder):
    """Job 1, which has saved once, and holds the lock amid its second save."""
    command = sys.executable, PROGRAM, folder, "first", "stall"
    environ = os.environ | {"SLURM_JOB_ID": "1"}
    with subprocess.Popen(command, env=environ, stdout=subprocess.PIPE, text=True) as job:
        assert [job.stdout.readline() for _ in range(2)] == ["saved first\n", "amid a save\n"]
        yield job
        job.kill()


@pytest.fixture
def elsewhere(monkeypatch):
    """Return a function that calls another as a job on a host with locks of its own."""

    def call(function, *arguments):
        with monkeypatch.context() as patch:
            patch.setattr(platform, "node", lambda: "elsewhere")
            patch.setattr(replacing, "_memories", {})
            patch.setenv("SLURM_JOB_ID", "2")
            function(*arguments)

    return call


def test_a_second_writer_waits_and_is_told_the_remedy(folder, stalled, monkeypatch, caplog):
    def pause(_):
        assert stored(folder) == ["first", "stall"]
        folder.with_suffix(".go").touch()
        assert stalled.communicate()[0] == "saved stall\n"

    monkeypatch.setattr(_save_lock.time, "sleep", pause)
    save(folder, "second")
    assert stalled.returncode == 0
    assert (content(folder), stored(folder)) == ("second", ["second"])
    (warning,) = caplog.messages
    assert "Slurm job 1 on host" in warning
    assert REMEDY in warning


def test_a_lock_that_stays_costs_one_wait_and_nothing_of_others(
    folder, stalled, monkeypatch, caplog
):
    monkeypatch.setattr(_save_lock, "_WAIT", 0.2)
    save(folder, "second")
    with monkeypatch.context() as patch:
        patch.setattr(_save_lock.time, "sleep", pytest.fail)
        save(folder, "third")
    assert (content(folder), stored(folder)) == ("third", ["first", "stall", "third"])
    assert caplog.text.count(f"delete {folder}/.lock") == 1
    folder.with_suffix(".go").touch()
    assert stalled.wait() == 0
    assert (content(folder), stored(folder)) == ("stall", ["stall"])


@pytest.mark.medium
@pytest.mark.parametrize("reason", ["signal", "requeue"])
def test_the_wait_is_cut_short(folder, stalled, monkeypatch, reason):
    monkeypatch.setattr(_save_lock, "_WAIT_AFTER_SIGNAL", -1.0)
    with ExitStack() as held:
        if reason == "signal":
            held.enter_context(StopRequest())
            signal.raise_signal(signal.SIGTERM)
        else:
            monkeypatch.setenv("SLURM_JOB_ID", "1")
            monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
        held.enter_context(monkeypatch.context()).setattr(_save_lock.time, "sleep", pytest.fail)
        save(folder, "second")
    assert stored(folder) == ["first", "second", "stall"]


@pytest.mark.medium
def test_the_next_save_removes_what_a_killed_one_has_left(folder, stalled, caplog):
    stalled.kill()
    stalled.wait()
    save(folder, "second")
    names = sorted(one.name for one in folder.iterdir())
    assert names == [".lock", replacing.current_name(folder), "periodic-sync.json"]
    assert not caplog.messages


@pytest.mark.medium
@pytest.mark.parametrize("answer", [0, errno.ENOLCK])
def test_without_locks_a_save_in_progress_is_spared(folder, stalled, monkeypatch, answer):
    def lock(*_):
        if answer:
            raise OSError(answer, os.strerror(answer))

    monkeypatch.setattr(fcntl, "lockf", lock)
    save(folder, "second")
    assert stored(folder) == ["second", "stall"]
    folder.with_suffix(".go").touch()
    assert (stalled.wait(), content(folder)) == (0, "stall")


def test_saves_of_another_host_amid_one_leave_it_whole(folder, elsewhere):
    def two_saves():
        for word in "second", "third":
            elsewhere(save, folder, word)
            assert content(folder) == word

    save(folder, "first", two_saves)
    assert (content(folder), stored(folder)) == ("first", ["first"])


def test_a_save_that_was_taken_for_dead_cannot_commit(folder, elsewhere, monkeypatch):
    monkeypatch.setattr(replacing, "_ABANDONED", -1.0)
    with pytest.raises(DataError, match="the checkpoint before is unchanged"):
        save(folder, "first", lambda: elsewhere(save, folder, "second"))
    assert content(folder) == "second"


@pytest.mark.parametrize(
    ("claim", "age", "stays"),
    [
        ({"host": "elsewhere", "holder": ["Slurm job 8 on host a", "", "0"]}, 3600, True),
        ({"host": "elsewhere", "holder": ["Slurm job 8 on host a", "", "0"]}, 3601, False),
        ({"host": "elsewhere", "holder": ["Slurm job 7 on host a", "", "1"]}, 5, False),
        ({"host": "elsewhere", "holder": ["Slurm job 7 on host a", "", "2"]}, 5, True),
        ({"host": "here", "pid": "running"}, 5, True),
        ({"host": "here", "pid": "of another user"}, 5, True),
        ({"host": "here", "pid": "ended"}, 5, False),
        ({"host": "here", "pid": "own"}, 5, False),
        ({}, 5, True),
    ],
)
def test_an_unfinished_save_stays_while_its_writer_may_be_alive(
    tmp_path, monkeypatch, claim, age, stays
):
    def probe(pid, number):
        assert number == 0
        if error := {"ended": ProcessLookupError, "of another user": PermissionError}.get(pid):
            raise error

    monkeypatch.setattr(replacing, "os", SimpleNamespace(kill=probe, getpid=lambda: "own"))
    monkeypatch.setattr(platform, "node", lambda: "here")
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_RESTART_COUNT", "2")
    old, unfinished, own = names = [f"periodic-sync-{digit * 32}" for digit in "123"]
    for name in names:
        (tmp_path / name).mkdir()
    (path := tmp_path / f".{unfinished}.claim").write_text(json.dumps(claim))
    os.utime(path, (0, 50_000))
    os.utime(tmp_path / own, (0, 50_000 + age))
    replacing._remove_others(tmp_path, own)
    assert [(tmp_path / name).exists() for name in (old, unfinished, own)] == [False, stays, True]
    assert path.exists() == stays


@pytest.mark.parametrize("earlier", [[], ["first"]])
def test_a_failed_save_leaves_nothing_of_its_own(folder, earlier):
    def fail():
        raise replacing.unwritable(folder / "rank0", folder, OSError("full"))

    for word in earlier:
        save(folder, word)
    remark = "the checkpoint before is unchanged" if earlier else "nothing is saved"
    with pytest.raises(DataError, match=f"rank0: full; {remark}"):
        save(folder, "second", fail)
    assert stored(folder) == earlier
    assert [one.name for one in folder.glob(".*")] == [".lock"]


def test_a_commit_just_before_the_removal_stays(folder, elsewhere, monkeypatch):
    """The other host commits and cleans up between this job's commit and its cleanup."""
    remove_others = replacing._remove_others

    def late(*arguments):
        monkeypatch.setattr(replacing, "_remove_others", remove_others)
        elsewhere(save, folder, "second")
        remove_others(*arguments)

    monkeypatch.setattr(replacing, "_remove_others", late)
    save(folder, "first")
    assert content(folder) == "second"


def test_a_job_notices_another_between_its_saves(folder, elsewhere, caplog):
    for word in "first", "second":
        save(folder, word)
    assert not caplog.messages
    for _ in range(2):
        elsewhere(save, folder, "other")
        save(folder, "own")
    (warning,) = caplog.messages
    assert f"also saves in {folder}" in warning
    assert REMEDY in warning


def test_a_lock_that_cannot_be_opened_refuses_nothing(folder):
    (folder / ".lock").mkdir(parents=True)  # not even root can open that
    for word in "first", "second":
        save(folder, word)
    assert stored(folder) == ["second"]


@pytest.mark.medium
def test_a_save_keeps_the_lock_that_its_process_holds(folder):
    folder.mkdir()
    with closing(FolderLock(folder)):
        save(folder, "first")
        command = sys.executable, PROGRAM.with_name("locking.py"), folder, "0"
        assert "is in use by" in subprocess.run(command, capture_output=True, text=True).stderr


@pytest.mark.parametrize("saves", [0, 3])
def test_a_reader_tries_again_only_if_the_checkpoint_was_replaced(folder, saves):
    attempts = []

    def read():
        attempts.append(content(folder))
        if len(attempts) <= saves:
            save(folder, str(len(attempts)))
        elif saves:
            return attempts
        raise on_every_rank(DataError("a file is missing"))

    save(folder, "0")
    if saves:
        assert replacing.read_beside_writers(SerialCommunicator(), folder, read) == [*"0123"]
    else:
        with pytest.raises(DataError, match="a file is missing"):
            replacing.read_beside_writers(SerialCommunicator(), folder, read)
        assert attempts == ["0"]
