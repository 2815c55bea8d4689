"""Runs Slurm's commands."""

import os
import re
import select
import shutil
import subprocess
import time
from collections.abc import Mapping

from paropt_hpc._util.subprocesses import run_within

TIMED_OUT = 124
_PATIENCE = 60  # seconds


def run(*command: str, env: Mapping[str, str] | None = None) -> subprocess.CompletedProcess[str]:
    """Run a command; one that is missing or hangs fails with the status that a shell gives it."""
    if shutil.which(command[0]) is None:
        return subprocess.CompletedProcess(command, 127, "", f"{command[0]} is not on PATH")
    try:
        pipe = subprocess.PIPE
        return run_within(_PATIENCE, command, stdout=pipe, stderr=pipe, errors="replace", env=env)
    except subprocess.TimeoutExpired:
        silent = f"no answer in {_PATIENCE} s; is the Slurm controller up?"
        return subprocess.CompletedProcess(command, TIMED_OUT, "", silent)


def ask(*command: str, cluster: str = "") -> subprocess.CompletedProcess[str]:
    """Run a query, free of the user's default filters and with lists at their full length."""
    env = {k: v for k, v in os.environ.items() if not k.startswith(("SQUEUE_", "SINFO_"))}
    env |= {"SLURM_BITSTR_LEN": "0"} | ({"SLURM_CLUSTERS": cluster} if cluster else {})
    done = run(*command, env=env)
    lines = done.stdout.splitlines()
    done.stdout = "\n".join(line for line in lines if line and not line.startswith("CLUSTER: "))
    return done


def await_lines(srun: subprocess.Popen[bytes], mark: str, count: int, seconds: float) -> list[str]:
    """Return the lines with `mark` that a step prints in time; wait for `count` of them."""
    assert srun.stdout is not None
    text, deadline = "", time.monotonic() + seconds
    while True:
        # A task prolog of the site may print as well.
        lines = [line for line in text.split("\n")[:-1] if mark in line]
        left = max(0.0, deadline - time.monotonic())
        if len(lines) >= count or not select.select([srun.stdout], [], [], left)[0]:
            return lines
        if not (more := os.read(srun.stdout.fileno(), 65536)):
            return lines
        text += more.decode(errors="replace")


def is_forgotten(done: subprocess.CompletedProcess[str]) -> bool:
    """Return whether the controller has dropped the job, as it does some minutes after its end."""
    return "Invalid job id" in done.stderr


def records(text: str) -> list[dict[str, str]]:
    """Read the output of ``scontrol show --oneliner``: the fields of each line, by name."""
    return [dict(re.findall(r"(\S+?)=(.*?)(?=\s+\S+=|\s*$)", line)) for line in text.splitlines()]
