"""Time limits leave out the time in which all processes of a job are stopped."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from paropt_hpc._util.subprocesses import run_within

LIMIT = 2.0  # seconds
# The work names its process, and lasts until the test removes that file.
WORK = """
import os, pathlib, time

def work(row=None):
    (file := pathlib.Path(f"{os.getpid()}.pid")).touch()
    while file.exists():
        time.sleep(0.01)
    return 1.0

if __name__ == "__main__":
    print(work())
"""
OBJECTIVE = """
import numpy as np
from paropt_hpc.metaheuristics import Isolated, Program, Scalar
results = {}(np.zeros((1, 1)))
assert not results.status.any(), results.texts
"""
JOBS = {
    "function": OBJECTIVE.format("Scalar(work, time_limit=limit)"),
    "isolated": OBJECTIVE.format("Scalar(Isolated(work, time_limit=limit))"),
    "program": OBJECTIVE.format("Scalar(Program(shlex.join(command), time_limit=limit))"),
    "tool": "from paropt_hpc._util.subprocesses import run_within\nrun_within(limit, command)",
    "start": "from paropt_hpc.torch.backend.timeouts import deadline\nwith deadline(limit): work()",
}


def signal_groups(groups: set[int], number: int) -> None:
    for group in groups:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(group, number)


@pytest.mark.medium
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.torch] * (name == "start")) for name in JOBS]
)
def test_a_suspended_job_continues(tmp_path: Path, name: str) -> None:
    (tmp_path / "work.py").write_text(WORK)
    command = ["env", "-C", str(tmp_path), sys.executable, "work.py"]
    script = f"import shlex, sys; sys.path.append({str(tmp_path)!r}); from work import work\n"
    script += f"limit, command = {LIMIT}, {command}\n{JOBS[name]}"
    with subprocess.Popen([sys.executable, "-c", script], cwd=tmp_path, process_group=0) as job:
        while not (file := next(tmp_path.glob("*.pid"), None)):
            assert job.poll() is None
            time.sleep(0.01)
        groups = {job.pid, os.getpgid(int(file.stem))}
        try:
            time.sleep(0.1)  # until the timer runs
            signal_groups(groups, signal.SIGSTOP)
            time.sleep(LIMIT)
        finally:
            signal_groups(groups, signal.SIGCONT)
            time.sleep(0.2)
            file.unlink()
    assert job.returncode == 0


def test_a_tool_that_hangs_is_ended() -> None:
    with pytest.raises(subprocess.TimeoutExpired):
        run_within(0.01, ["sleep", "1000"])
