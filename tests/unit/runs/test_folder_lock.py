import errno
import fcntl
import os
import platform
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest
from fake_clock import FakeClock

from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.runs import Checkpoints, FolderLock, _save_lock, folder_lock

HOLD = """
import sys
from pathlib import Path
from paropt_hpc.runs import FolderLock
lock = FolderLock(Path(sys.argv[1]))
print("locked", flush=True)
sys.stdin.read()
"""


@pytest.fixture
def other(tmp_path):
    """Another job that uses the folder."""
    held = subprocess.Popen(
        [sys.executable, "-c", HOLD, tmp_path],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env={**os.environ, "SLURM_JOB_ID": "4711"},
    )
    with held:
        assert held.stdout.readline() == b"locked\n"
        yield held
        held.kill()


@pytest.mark.medium
def test_a_running_job_locks_its_folder_and_is_named(tmp_path, other):
    with pytest.raises(ConfigError, match=r"in use by Slurm job 4711 on host \S+; "):
        FolderLock(tmp_path)


@pytest.mark.medium
def test_a_killed_job_releases_its_folder(tmp_path, other):
    other.kill()
    other.wait()
    FolderLock(tmp_path).close()


@pytest.mark.medium
def test_a_requeued_job_waits_for_its_previous_run(tmp_path, other, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "4711")
    naps = []

    def nap(seconds):
        naps.append(seconds)
        other.kill()
        other.wait()

    monkeypatch.setattr(time, "sleep", nap)
    FolderLock(tmp_path).close()
    assert len(naps) == 1


@pytest.mark.medium
def test_a_requeued_job_has_a_deadline(tmp_path, other, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "4711")
    monkeypatch.setattr(folder_lock, "_SAME_JOB_S", 0.0)
    with pytest.raises(ConfigError, match=r"in use by Slurm job 4711 .*; that is this job"):
        FolderLock(tmp_path)


@pytest.mark.medium
def test_a_folder_is_free_after_close(tmp_path):
    lock = FolderLock(tmp_path)
    lock.close()
    lock.close()
    held = subprocess.run(
        [sys.executable, "-c", HOLD, tmp_path], stdin=subprocess.DEVNULL, capture_output=True
    )
    assert held.stdout == b"locked\n"


def refusal(folder, monkeypatch, lines, **variables):
    """Return the error for a lock whose holder has written these lines."""
    (folder / ".lock").write_text(lines)
    monkeypatch.setattr(FolderLock, "_locked", lambda *_: False)
    monkeypatch.setattr(folder_lock, "_SAME_JOB_S", -1.0)
    for name, value in ({"JOB_ID": "7", "JOB_NODELIST": "n[1-2]"} | variables).items():
        monkeypatch.setenv(f"SLURM_{name}", value)
    with pytest.raises(ConfigError) as raised:
        FolderLock(folder)
    return str(raised.value)


@pytest.mark.parametrize(
    ("lines", "restarts", "advice"),
    [
        ("Slurm job 7 on host a\nstep 7 0 1\n0\nn1", "1", "delete"),
        ("Slurm job 7 on host a\n\n1\nn1", "2", "delete"),  # without a launcher
        ("Slurm job 7 on host a\nstep 7 0 1\n0\nn3", "0", "delete"),  # the job has lost n3
        ("Slurm job 7 on host a\nstep 7 0 1", "1", "delete"),  # as 0.14.0 has written it
        ("Slurm job 7 on host a\nstep 7 2 5", "3", "delete"),
        ("Slurm job 7 on host a\nstep 7 3 0", "3", "a folder of its own"),
        ("Slurm job 7 on host a\n\n9\nn2", "10", "delete"),
        ("Slurm job 7 on host a\nstep 7 1 1", "1", "a folder of its own"),
        ("Slurm job 7 on host a\nstep 7 1 1\n1\nn2", "1", "a folder of its own"),
        ("Slurm job 7 on host a\nchild of 5 on a", "1", "a folder of its own"),
        ("Slurm job 70 on host a\nstep 70 0 1\n0\nn3", "1", "wait until it ends"),
        ("", "1", "wait until it ends"),
    ],
)
def test_only_an_earlier_start_gets_the_advice_to_delete_the_lock(
    tmp_path, monkeypatch, lines, restarts, advice
):
    said = refusal(tmp_path, monkeypatch, lines, RESTART_COUNT=restarts)
    assert advice in said
    assert (f"{tmp_path}/.lock once that node is certainly down" in said) == (advice == "delete")
    assert (tmp_path / ".lock").read_text() == lines


def test_the_owner_reaches_the_server_and_tells_its_start(tmp_path, monkeypatch):
    flushed = []
    monkeypatch.setattr(os, "fsync", lambda file: flushed.append(os.pread(file, 1000, 0).decode()))
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    FolderLock(tmp_path).close()
    assert "an earlier start" in refusal(tmp_path, monkeypatch, *flushed, RESTART_COUNT="1")


def save(folder, step):
    Checkpoints(folder / "checkpoints", SerialCommunicator()).save(step, {}, {"a": {"b": step}})


@pytest.mark.medium
def test_a_second_job_is_still_refused_after_several_saves(tmp_path, caplog):
    with closing(FolderLock(tmp_path)):
        for step in range(3):
            save(tmp_path, step)
        command = sys.executable, "-c", HOLD, tmp_path
        second = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    assert "is in use by" in second.stderr
    assert not caplog.messages


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_job_notices_that_another_has_taken_its_folder_and_saves(tmp_path, caplog, is_deleted):
    partial = tmp_path / "checkpoints/.step-00000009-other.tmp"
    with closing(FolderLock(tmp_path)):
        if is_deleted:
            (tmp_path / ".lock").unlink()
        save(tmp_path, 1)
        assert not caplog.messages
        (tmp_path / ".lock").write_text("Slurm job 2 on host n2\n\n0\nn2")
        partial.mkdir()
        for step in 2, 3:
            save(tmp_path, step)
    (warning,) = caplog.messages
    rival = "another job" if is_deleted else "Slurm job 2 on host n2"
    assert f"{rival} has also taken {tmp_path}" in warning
    assert (tmp_path / "checkpoints/step-00000003").exists()
    assert partial.exists()


def test_a_folder_that_this_process_has_deleted_and_taken_again_has_no_rival(tmp_path, caplog):
    with closing(FolderLock(tmp_path)):
        (tmp_path / ".lock").unlink()
        with closing(FolderLock(tmp_path)):
            save(tmp_path, 1)
    assert not caplog.messages


def test_a_save_succeeds_if_another_job_removes_it_at_once(tmp_path, monkeypatch):
    def overtaken(source, target):
        real(source, target.with_name(target.name.replace("00000001", "00000009")))

    real = Path.replace
    monkeypatch.setattr(Path, "replace", overtaken)
    save(tmp_path, 1)
    assert [one.name for one in (tmp_path / "checkpoints").iterdir()] == ["step-00000009"]


@pytest.fixture
def clock(tmp_path, monkeypatch):
    """The clock of Slurm job 7, which never gets the lock."""

    def busy(*_):
        raise OSError(errno.EAGAIN, "busy")

    clock = FakeClock(monkeypatch, folder_lock, _save_lock)
    monkeypatch.setattr(folder_lock, "Stopwatch", lambda **_: SimpleNamespace(read=clock.monotonic))
    monkeypatch.setattr(fcntl, "lockf", busy)
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_RESTART_COUNT", "2")
    return clock


@pytest.mark.parametrize(("job", "seconds"), [(7, 121), (8, 0)])
def test_a_job_waits_two_minutes_for_its_own_lock_only(tmp_path, clock, job, seconds):
    (tmp_path / ".lock").write_text(f"Slurm job {job} on host a")
    with pytest.raises(ConfigError, match=f"in use by Slurm job {job} on host a; "):
        FolderLock(tmp_path)
    assert clock.now == seconds


@pytest.mark.parametrize(("job", "stop", "seconds"), [(8, 0, 60), (8, 15, 10), (7, 0, 0)])
def test_a_save_waits_less_after_a_signal_and_not_for_an_earlier_start(
    tmp_path, monkeypatch, clock, job, stop, seconds
):
    monkeypatch.setattr(_save_lock, "stop_signal", lambda: stop)
    (tmp_path / ".lock").write_text(f"Slurm job {job} on host a\n\n1")
    for _ in range(2):
        with _save_lock.locked_for_save(tmp_path, lambda _: None) as holder:
            assert holder == f"Slurm job {job} on host a"
        assert clock.now == pytest.approx(seconds, abs=0.11)


def test_a_file_system_without_locks_refuses_nothing(tmp_path, monkeypatch):
    def unsupported(*_):
        raise OSError(errno.ENOLCK, "no locks")

    monkeypatch.setattr(fcntl, "lockf", unsupported)
    with pytest.warns(UserWarning, match=r"without locks \(no locks\)"):
        FolderLock(tmp_path).close()
    with _save_lock.locked_for_save(tmp_path, pytest.fail) as holder:
        assert holder == ""


@pytest.mark.parametrize(
    ("variable", "job"),
    [("SLURM_JOB_ID", "Slurm job"), ("PBS_JOBID", "PBS job"), ("LSB_JOBID", "LSF job")],
)
def test_a_lock_names_its_job_and_its_host(tmp_path, monkeypatch, variable, job):
    for name in "SLURM_JOB_ID", "PBS_JOBID", "LSB_JOBID":
        monkeypatch.setenv(name, "41" if name == variable else "")
    monkeypatch.setenv("SLURM_RESTART_COUNT", "3")
    monkeypatch.setenv("SLURMD_NODENAME", "n5")
    FolderLock(tmp_path).close()
    owner, _, restarts, node = (tmp_path / ".lock").read_text().split("\n")
    assert (owner, restarts, node) == (f"{job} 41 on host {platform.node()}", "3", "n5")


def test_the_locks_of_one_process_are_kept_apart(tmp_path):
    folders = [tmp_path / name for name in "abc"]
    for folder in folders:
        folder.mkdir()
    locks = [FolderLock(folder) for folder in folders]
    (tmp_path / "b/.lock").write_text("Slurm job 2 on host n2")
    assert [folder_lock.notice_other_jobs(one) for one in folders] == [False, True, False]
    locks[1].close()
    assert [folder_lock.is_held_here(one) for one in folders] == [True, False, True]
    for lock in locks:
        lock.close()
