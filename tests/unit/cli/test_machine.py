"""What `paropt info`, `selftest` and `tune-comm` print, and their exit status."""

import io
import math
import re
from pathlib import Path

import pytest
from command_line import command_line, lines_of
from rich.console import Console

from paropt_hpc.cli import console, machine
from paropt_hpc.cluster import inspection
from paropt_hpc.cluster.installation import Fact
from paropt_hpc.cluster.selftest import Check


@pytest.fixture
def paropt(tmp_path, monkeypatch, capsys):
    return command_line(machine, tmp_path, monkeypatch, capsys)


def test_info_marks_what_is_missing_and_prints_its_remedy(paropt, monkeypatch):
    facts = [Fact("MPI", "4.1"), Fact("CuPy", "missing", False, "install [cuda]")]
    monkeypatch.setattr(machine, "describe", lambda comm: facts)
    monkeypatch.setattr(machine, "inspect", lambda comm: [Fact("tasks", "3")])
    assert paropt("info").out == ["ok MPI 4.1", "-- CuPy missing", "install [cuda]", "ok tasks 3"]


def test_info_only_checks_the_ranks_and_the_folder(paropt, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    # These would start MPI.
    monkeypatch.setattr(inspection, "_versions", lambda comm: "1.0")
    monkeypatch.setattr(inspection, "srun_plugin", lambda: "pmix")
    assert paropt("info --check runs/new").out == []
    assert Path("runs/new").is_dir()
    monkeypatch.setenv("PAROPT_RANKS", "3")
    (error,) = paropt("info --check runs/new", 2).err
    assert "1 ranks, but PAROPT_RANKS is 3" in error


@pytest.mark.parametrize(("fault", "status"), [("", 0), ("entry [i] is wrong", 1)])
def test_selftest_fails_if_one_check_does(paropt, monkeypatch, fault, status):
    checks = [Check("topk", "", 0.25), Check("ring", fault, 1.5), Check("gather", "", 3)]
    monkeypatch.setattr("paropt_hpc.cluster.selftest.run_selftest", lambda comm: checks)
    assert paropt("selftest", status).out == [
        "check result seconds",
        "topk ok 0.25",
        f"ring {fault or 'ok'} 1.50",
        "gather ok 3.00",
    ]


def test_tune_comm_needs_several_ranks(paropt):
    (error,) = paropt("tune-comm", 2).err
    assert "there is nothing to tune on one rank" in error


def test_the_fastest_algorithm_of_each_size_is_green(monkeypatch):
    file = io.StringIO()
    terminal = Console(file=file, force_terminal=True, color_system="standard", no_color=False)
    monkeypatch.setattr(console, "stdout", lambda: terminal)
    short = {"mpi": 3e-6, "ring": 2e-6, "shared": 5e-6}
    long = {"mpi": 4e-3, "ring": math.inf, "shared": 1.5e-3}
    machine.show_timings([(8, short), (4096, long)])
    assert re.findall(r"\x1b\[32m *([^\x1b]+)", file.getvalue()) == ["2.0 us", "1,500.0 us"]
    assert lines_of(file.getvalue()) == [
        "bytes mpi ring shared",
        "8 3.0 us 2.0 us 5.0 us",
        "4,096 4,000.0 us skipped 1,500.0 us",
    ]
