"""Calls `paropt` in this process, on one rank and without MPI."""

import re
import shlex
from typing import NamedTuple

import pytest

from paropt_hpc.cli import console, main
from paropt_hpc.comm import SerialCommunicator


class Printed(NamedTuple):
    out: list[str]
    err: list[str]


def lines_of(text):
    """Return the lines with single spaces, without colors, empty lines and rules of tables."""
    text = re.sub(r"\x1b\[[\d;]*m", "", text)
    lines = (" ".join(line.replace("|", " ").split()) for line in text.splitlines())
    return [line for line in lines if line.strip("─-+ ")]


def command_line(module, folder, monkeypatch, capsys):
    """Return a function that runs a command of `module` in `folder`, and checks its status."""
    monkeypatch.chdir(folder)
    monkeypatch.setenv("COLUMNS", "200")
    monkeypatch.setattr(console, "on_terminal", lambda stream: False)
    if hasattr(module, "world"):
        monkeypatch.setattr(module, "world", SerialCommunicator)

    def run(command, status=0):
        with pytest.raises(SystemExit) as ended:
            main(shlex.split(command))
        out, err = capsys.readouterr()
        assert ended.value.code == status, err
        return Printed(lines_of(out), lines_of(err))

    return run
