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
from failing_files import FailingFiles
from fake_clock import FakeClock

from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError, DataError
from paropt_hpc.runs import Checkpoints, FolderLock, folder_lock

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


def busy_for_old_files(monkeypatch, folder):
    """Let the present file of the lock stay locked, as NFS 3 keeps that of a dead node."""
    os.link(folder / ".lock", folder / "inode")  # so that no new file gets its number
    old, real = (folder / ".lock").stat(), fcntl.lockf

    def lock(descriptor, kind):
        if os.path.samestat(os.fstat(descriptor), old):
            raise OSError(errno.EAGAIN, "busy")
        real(descriptor, kind)

    monkeypatch.setattr(fcntl, "lockf", lock)
    monkeypatch.setattr(folder_lock, "_SAME_JOB_S", -1.0)


@pytest.mark.parametrize(
    ("lines", "restarts", "advice"),
    [
        ("Slurm job 7 on host a\nstep 7 0 1\n0\nn1", "1", None),
        ("Slurm job 7 on host a\n\n1\nn1", "2", None),  # without a launcher
        ("Slurm job 7 on host a\nstep 7 0 1\n0\nn3", "0", None),  # the job has lost n3
        ("Slurm job 7 on host a\nstep 7 0 1", "1", None),  # as 0.14.0 has written it
        ("Slurm job 7 on host a\nstep 7 2 5", "3", None),
        ("Slurm job 7 on host a\nstep 7 3 0", "3", "a folder of its own"),
        ("Slurm job 7 on host a\n\n9\nn2", "10", None),
        ("Slurm job 7 on host a\n\n10\nn3", "9", "a later start of this job"),
        ("Slurm job 7 on host a\nstep 7 1 1", "1", "a folder of its own"),
        ("Slurm job 7 on host a\nstep 7 1 1\n1\nn2", "1", "a folder of its own"),
        ("Slurm job 7 on host a\nchild of 5 on a", "1", "a folder of its own"),
        ("Slurm job 70 on host a\nstep 70 0 1\n0\nn3", "1", "wait until it ends"),
        ("", "1", "wait until it ends"),
    ],
)
def test_only_the_lock_of_an_earlier_start_is_taken_over(
    tmp_path, monkeypatch, lines, restarts, advice
):
    (tmp_path / ".lock").write_text(lines)
    busy_for_old_files(monkeypatch, tmp_path)
    for name, value in {"JOB_ID": "7", "JOB_NODELIST": "n[1-2]", "RESTART_COUNT": restarts}.items():
        monkeypatch.setenv(f"SLURM_{name}", value)
    if advice:
        with pytest.raises(ConfigError, match=advice):
            FolderLock(tmp_path)
    else:
        with closing(FolderLock(tmp_path)):
            folder_lock.check_held(tmp_path)
    assert ((tmp_path / ".lock").read_text() == lines) == bool(advice)
    assert sorted(one.name for one in tmp_path.iterdir()) == [".lock", "inode"]


def test_the_signature_reaches_the_server(tmp_path, monkeypatch):
    flushed = []
    monkeypatch.setattr(os, "fsync", lambda file: flushed.append(os.pread(file, 1000, 0)))
    FolderLock(tmp_path).close()
    assert flushed == [(tmp_path / ".lock").read_bytes()]


def test_a_file_of_the_user_is_no_lock(tmp_path):
    (tmp_path / ".lock").write_text("my own")
    with pytest.raises(ConfigError, match="is not a lock of ours; move it"):
        FolderLock(tmp_path)
    assert (tmp_path / ".lock").read_text() == "my own"


def test_the_file_of_another_user_is_replaced(tmp_path, monkeypatch):
    def guarded(path, flags, *mode):
        if Path(path).name == ".lock" and flags & os.O_RDWR:
            raise PermissionError(errno.EACCES, "denied")
        return real(path, flags, *mode)

    (tmp_path / ".lock").write_text("Slurm job 2 on host n2")
    real = os.open
    monkeypatch.setattr(os, "open", guarded)
    with closing(FolderLock(tmp_path)):
        save(tmp_path, 1)
    assert "Slurm job 2 " not in (tmp_path / ".lock").read_text()


def run_job(folder, **variables):
    """Let another process take the lock and end, and return its complaint."""
    command, environ = (sys.executable, "-c", HOLD, folder), os.environ | variables
    done = subprocess.run(command, input="", env=environ, capture_output=True, text=True)
    return done.stderr


def saved(folder):
    return sorted(one.name for one in (folder / "checkpoints").iterdir())


def save(folder, step):
    Checkpoints(folder / "checkpoints", SerialCommunicator()).save(step, {}, {"a": {"b": step}})


@pytest.mark.medium
def test_a_second_job_is_still_refused_after_saves_a_copy_and_a_second_user(tmp_path):
    with closing(FolderLock(tmp_path)):
        FolderLock(tmp_path).close()
        folder_lock.refuse_if_held(tmp_path)
        assert "is in use by" in run_job(tmp_path)
        (tmp_path / ".lock").read_bytes()
        save(tmp_path, 1)
        assert "is in use by" in run_job(tmp_path)


@pytest.mark.medium
def test_a_probe_names_the_holder_and_writes_nothing(tmp_path, other):
    with pytest.raises(ConfigError, match="in use by Slurm job 4711"):
        folder_lock.refuse_if_held(tmp_path)
    folder_lock.refuse_if_held(tmp_path, ".lock-3")
    assert [one.name for one in tmp_path.iterdir()] == [".lock"]


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_job_that_notices_another_in_its_folder_stops(tmp_path, is_deleted):
    partial = tmp_path / f"checkpoints/.step-00000009-{'a' * 32}.tmp"
    with closing(FolderLock(tmp_path)):
        if is_deleted:
            (tmp_path / ".lock").unlink()
        save(tmp_path, 1)
        if is_deleted:
            (tmp_path / ".lock").unlink()
        (tmp_path / ".lock").write_text("Slurm job 2 on host n2\n\n0\nn2")
        partial.mkdir()
        for step in 2, 3:
            with pytest.raises(ConfigError, match=f"Slurm job 2 on host n2 has taken {tmp_path},"):
                save(tmp_path, step)
            (tmp_path / ".lock").unlink(missing_ok=True)
    assert saved(tmp_path) == [partial.name, "step-00000001"]


@pytest.mark.medium
def test_an_earlier_start_cannot_commit_the_save_that_it_has_begun(tmp_path, monkeypatch):
    def write(path):
        path.write_bytes(b"late")
        assert not run_job(tmp_path, SLURM_RESTART_COUNT="1")

    monkeypatch.setenv("SLURM_JOB_ID", "7")
    with closing(FolderLock(tmp_path)):
        save(tmp_path, 1)
        with pytest.raises(ConfigError, match="saves nothing more there; that is a later start"):
            Checkpoints(tmp_path / "checkpoints", SerialCommunicator()).save(2, {}, {"a": write})
    assert saved(tmp_path) == ["step-00000001"]
    with pytest.raises(ConfigError, match="a later start"):
        FolderLock(tmp_path)


@pytest.mark.parametrize("has_rival", [False, True])
def test_a_lock_that_nfs_4_has_lost_is_taken_again_or_noticed(tmp_path, monkeypatch, has_rival):
    """Its descriptor then fails until the file is opened anew."""

    def read(*arguments):
        if len(opened) == 1:
            raise OSError(errno.EIO, "lost")
        return real_read(*arguments)

    opened, real_open, real_read = [], os.open, os.pread
    FailingFiles(monkeypatch, tmp_path)
    monkeypatch.setattr(os, "open", lambda *one: opened.append(one) or real_open(*one))
    with closing(FolderLock(tmp_path)):
        monkeypatch.setattr(os, "pread", read)
        if has_rival:
            (tmp_path / ".lock").write_text("Slurm job 2 on host n2")
            with pytest.raises(ConfigError, match="Slurm job 2 on host n2 has taken"):
                folder_lock.check_held(tmp_path)
        else:
            folder_lock.check_held(tmp_path)
    assert [Path(one[0]).name for one in opened] == [".lock"] * 2


def test_an_error_is_not_taken_for_a_lock_that_still_holds(tmp_path, monkeypatch):
    files = FailingFiles(monkeypatch, tmp_path)
    with closing(FolderLock(tmp_path)):
        files.fail(name=".lock")
        with pytest.raises(DataError, match="Input/output error"):
            folder_lock.check_held(tmp_path)


def test_a_process_that_follows_a_lock_stops_too(tmp_path):
    with closing(FolderLock(tmp_path)):
        token = folder_lock.token(tmp_path / "checkpoints")
    assert not folder_lock.token(tmp_path)
    with closing(folder_lock.follow(token)), closing(folder_lock.follow("")):
        save(tmp_path, 1)
        (tmp_path / ".lock").write_text("Slurm job 2 on host n2")
        with pytest.raises(ConfigError, match="has taken"):
            save(tmp_path, 2)
    assert saved(tmp_path) == ["step-00000001"]


def test_a_folder_that_this_process_has_deleted_and_taken_again_has_no_rival(tmp_path):
    with closing(FolderLock(tmp_path)):
        (tmp_path / ".lock").unlink()
        with closing(FolderLock(tmp_path)):
            save(tmp_path, 1)
    assert saved(tmp_path) == ["step-00000001"]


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

    clock = FakeClock(monkeypatch, folder_lock)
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


def test_a_file_system_without_locks_has_the_signature(tmp_path, monkeypatch):
    def unsupported(*_):
        raise OSError(errno.ENOLCK, "no locks")

    monkeypatch.setattr(fcntl, "lockf", unsupported)
    with closing(FolderLock(tmp_path)):
        save(tmp_path, 1)
        (tmp_path / ".lock").write_text("Slurm job 2 on host n2")
        with pytest.raises(ConfigError, match="has taken"):
            save(tmp_path, 2)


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
    owner, _, restarts, node, _ = (tmp_path / ".lock").read_text().split("\n")
    assert (owner, restarts, node) == (f"{job} 41 on host {platform.node()}", "3", "n5")


def test_the_locks_of_one_process_are_kept_apart(tmp_path):
    folders = [tmp_path / name for name in "abc"]
    for folder in folders:
        folder.mkdir()
    locks = [FolderLock(folder) for folder in folders]
    (tmp_path / "b/.lock").write_text("Slurm job 2 on host n2")
    for folder in folders[::2]:
        folder_lock.check_held(folder)
    with pytest.raises(ConfigError, match="has taken"):
        folder_lock.check_held(folders[1])
    locks[1].close()
    assert [bool(folder_lock.token(one)) for one in folders] == [True, False, True]
    for lock in locks:
        lock.close()
