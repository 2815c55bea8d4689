"""The task of a rank, signalled alone as by ``proctrack/cgroup``, and the records of its end."""

import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from paropt_hpc.cluster.supervisor import rank_wrapper
from paropt_hpc.cluster.supervisor.exit_records import ExitRecords

# Its worker stands for those of a data loader, which must not die before the checkpoint.
SAVER = """
import signal, subprocess, sys, time
from pathlib import Path
signals = []
signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
worker = subprocess.Popen(["sleep", "60"], stdout=subprocess.DEVNULL)
Path("started").touch()
while not signals:
    time.sleep(0.01)
time.sleep(0.5)
print("saving", flush=True)
Path("state").write_text(f"{len(signals)} signal, worker {worker.poll()}")
worker.kill()
sys.exit(75)
"""
PYTHON = f"{shlex.quote(sys.executable)} -S"


@pytest.fixture
def records(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with ExitRecords(tmp_path / ".paropt-7-0.json", "0-n1") as made:
        yield made


def start(folder, *command, stop_signals="15"):
    task = sys.executable, "-I", "-S", rank_wrapper.__file__, folder, stop_signals
    return subprocess.Popen([*task, *command], stdin=subprocess.DEVNULL)


def until(condition):
    deadline = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def stop(records, line):
    task = start(records.folder, "bash", "-c", line)
    until(Path("started").exists)
    task.terminate()
    return task


@pytest.mark.medium
@pytest.mark.parametrize(
    "wrapper",
    [
        "exec SAVER",
        "SAVER; touch next",
        "sh -c 'SAVER; touch next'; touch next",
        "SAVER | cat | tee copy",
        "trap 'echo tidy' EXIT; SAVER; touch next",
        "trap 'test -e state || touch next' EXIT; trap exit TERM; SAVER; touch next",
        "trap : TERM; SAVER & wait; wait",
        "sleep 60 & SAVER & wait; touch next",
        "timeout --foreground 60 sh -c 'SAVER; touch next'",
        "exec timeout --kill-after=0.1 60 SAVER",
        "./micromamba --kill-after=0.1 60 SAVER; touch next",
        "setsid --wait SAVER; touch next",
        f"{PYTHON} -c \"import os; os.system('SAVER')\"; touch next",
    ],
)
def test_the_process_that_saves_gets_one_signal_and_its_time(records, wrapper):
    Path("saver.py").write_text(SAVER)
    shutil.copy(shutil.which("timeout"), "micromamba")  # which also kills soon after the signal
    task = stop(records, wrapper.replace("SAVER", f"{PYTHON} saver.py"))
    time.sleep(0.4)
    task.terminate()  # as from a second `paropt run` in the job
    assert task.wait(20) == 0
    assert Path("state").read_text() == "1 signal, worker None"
    assert not Path("next").exists()
    assert records.is_caught()


@pytest.mark.medium
def test_a_trap_may_stop_its_background_command_in_another_way(records):
    solver = f'{PYTHON} -c \'import os; open("started", "w"); open("stop").read()\''
    os.mkfifo("stop")
    task = stop(records, f"trap ': > stop' TERM; {solver} & wait; wait $! && touch saved")
    assert task.wait(20) == 0
    assert Path("saved").exists()


def test_a_program_that_the_signal_kills_has_not_caught_it(records):
    assert stop(records, "touch started; sleep 60; date").wait(20) == 0
    assert (records.status(0), records.is_caught()) == (143, False)


@pytest.mark.parametrize(
    ("line", "code", "status"),
    [("true", 0, 0), ("exit 3", 3, 3), ("exit 75", 0, 75), ("kill -KILL $$", -9, 137)],
)
def test_only_a_failure_ends_the_other_ranks(records, line, code, status):
    assert start(records.folder, "sh", "-c", line).wait(20) == code
    assert records.status(0) == status


def test_the_first_failure_is_the_status(records):
    for status in (2, 9):
        start(records.folder, "sh", "-c", f"exit {status}").wait(20)
    assert records.status(137) == 2


def test_a_rank_that_does_not_see_the_records_hides_no_status(tmp_path):
    assert start(tmp_path / "missing", "sh", "-c", "exit 75").wait(20) == 75


def test_a_program_is_found_in_the_working_folder_or_named(records, capfd):
    Path("mine").write_text("#!/bin/sh\nexit $#")
    Path("mine").chmod(0o755)
    assert start(records.folder, "mine", "a b", "$c", "").wait(20) == 3
    assert start(records.folder, "missing").wait(20) == 2
    assert "cannot start missing: No such file" in capfd.readouterr().err


def test_the_program_is_suspended_and_killed_with_its_task(records):
    task = start(records.folder, "sh", "-c", "sleep 60 & echo $! > new; mv new pid; wait")
    until(Path("pid").exists)
    pid = int(Path("pid").read_text())
    for number, state in ((signal.SIGTSTP, "T"), (signal.SIGCONT, "S"), (signal.SIGKILL, "")):
        task.send_signal(number)
        until(lambda state=state: rank_wrapper._fields(pid).get("State", "")[:1] == state)
    assert task.wait(20) == -signal.SIGKILL


def test_the_records_of_a_killed_supervisor_are_removed(records, tmp_path):
    notes = tmp_path / ".paropt-7-0.json"
    with ExitRecords(notes, "0-n1"):
        assert Path(records.folder).exists()  # the same command may run twice at a time
    with ExitRecords(notes, "1-n1"):
        pass
    assert not list(tmp_path.iterdir())


def test_a_held_signal_reaches_the_program_when_it_is_released(records):
    records.hold(signal.SIGUSR1)
    task = start(records.folder, "sh", "-c", "touch started; exec sleep 60", stop_signals="15,10")
    until(Path("started").exists)
    task.send_signal(signal.SIGUSR1)
    until(records.is_holding)
    assert (task.poll(), records.signal_time(signal.SIGUSR1)) == (None, 0)
    records.release()
    assert records.status(task.wait(20)) == 128 + signal.SIGUSR1
    assert records.signal_time(signal.SIGUSR1)


@pytest.mark.medium
def test_slurms_signal_does_not_disturb_a_save_that_ours_has_begun(records):
    Path("saver.py").write_text(SAVER.replace("SIGTERM", "SIGUSR1"))
    records.announce(signal.SIGUSR1)
    task = start(records.folder, sys.executable, "saver.py", stop_signals="15,10")
    for condition in (Path("started").exists, records.is_caught):
        until(condition)
        task.send_signal(signal.SIGUSR1)
    assert task.wait(20) == 0
    assert Path("state").read_text() == "1 signal, worker None"
