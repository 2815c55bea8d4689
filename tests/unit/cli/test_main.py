"""The exit status of `paropt`, and which rank prints an error or ends the others."""

import os
import warnings
from importlib import import_module
from types import SimpleNamespace

import pytest
import typer
from command_line import command_line

from paropt_hpc import __version__
from paropt_hpc.cli import console, machine
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError, StoppedError, on_every_rank

entry = import_module("paropt_hpc.cli.main")


@pytest.fixture
def paropt(tmp_path, monkeypatch, capsys):
    return command_line(entry, tmp_path, monkeypatch, capsys)


@pytest.fixture
def job(monkeypatch):
    """Return a function that makes this process a rank whose command raises; it lists the ends."""

    def start(rank, size, error=None):
        def fail():
            raise error

        ends = []
        monkeypatch.setenv("PMI_RANK", str(rank))
        monkeypatch.setenv("PMI_SIZE", str(size))
        monkeypatch.setattr(machine, "world", fail)
        monkeypatch.setattr(entry, "abort", lambda status: ends.append(f"abort {status}"))
        monkeypatch.setattr(entry, "finish", lambda: ends.append("finish"))
        monkeypatch.setattr(entry, "time", SimpleNamespace(sleep=lambda _: ends.append("wait")))
        return ends

    return start


@pytest.mark.parametrize(
    ("error", "status", "text"),
    [
        (ConfigError("no file"), 2, "no file"),
        (MemoryError("8 GB"), 2, "not enough memory: 8 GB"),
        (MemoryError(), 2, "not enough memory"),
        (SystemExit(5), 5, "the program called sys.exit(5)"),
        (SystemExit(0), 1, "the program called sys.exit(0)"),
        (SystemExit("bye"), 1, "the program called sys.exit('bye')"),
        (
            ModuleNotFoundError(name="paropt_hpc.train"),
            2,
            "this needs paropt_hpc.train, which is missing here; install all of paropt-hpc",
        ),
    ],
)
@pytest.mark.parametrize(("rank", "size", "prefix"), [(0, 1, ""), (2, 3, "rank 2: ")])
def test_an_error_of_one_rank_ends_all(paropt, job, rank, size, prefix, error, status, text):
    ends = job(rank, size, error)
    assert paropt("info", status).err == [f"paropt: error: {prefix}{text}"]
    assert ends == [f"abort {status}"]


def test_an_unexpected_error_has_a_traceback_from_the_callers_code(paropt, job):
    job(0, 1, ModuleNotFoundError("no module own", name="own"))
    err = paropt("info", 1).err
    (frame,) = (line for line in err if line.startswith("File"))
    assert frame.endswith("in fail")
    assert err[-1] == "ModuleNotFoundError: no module own"


@pytest.mark.parametrize("rank", [0, 1])
def test_only_rank_0_prints_what_all_ranks_raise(paropt, job, rank):
    ends = job(rank, 3, on_every_rank(ConfigError("no file")))
    assert paropt("info", 2).err == ["paropt: error: no file"] * (rank == 0)
    assert ends == (["finish", "wait"] if rank else ["finish"])
    ends = job(rank, 3, StoppedError("stopped"))
    assert paropt("info", 75).err == ["paropt: stopped"] * (rank == 0)
    assert ends == ["finish"]
    usage = paropt("info --chek", 2).err
    assert [line.endswith(" (see paropt --help)") for line in usage] == [True] * (rank == 0)


@pytest.mark.parametrize("error", [KeyboardInterrupt(), typer.Abort()])
@pytest.mark.parametrize(("size", "expected"), [(1, []), (2, ["abort 130"])])
def test_ctrl_c_ends_the_other_ranks_if_there_are_any(paropt, job, error, size, expected):
    ends = job(0, size, error)
    paropt("info", 130)
    assert ends == expected


def test_a_closed_pipe_has_its_own_status(paropt, job):
    error = SystemExit(1)
    error.__context__ = BrokenPipeError()
    job(0, 1, error)
    assert paropt("info", 141).err == []


@pytest.mark.parametrize(
    ("words", "start"),
    [
        ("", "Parallel optimization on MPI clusters. First steps:"),
        ("--version", f"paropt-hpc {__version__}"),
        ("--version info", f"paropt-hpc {__version__}"),
        ("info -h", "Usage: paropt info"),
    ],
)
def test_only_rank_0_prints_help_and_version(paropt, job, words, start):
    job(0, 3)
    assert paropt(words).out[0].startswith(start)
    job(1, 3)
    assert paropt(words).out == []


def test_a_warning_for_users_is_one_line(paropt, monkeypatch):
    def warn(comm):
        warnings.simplefilter("always")
        warnings.warn("old checkpoint", UserWarning, stacklevel=1)
        warnings.warn("overflow", RuntimeWarning, stacklevel=1)
        return []

    monkeypatch.setattr(machine, "world", SerialCommunicator)
    monkeypatch.setattr("paropt_hpc.cluster.selftest.run_selftest", warn)
    first, second, *_ = paropt("selftest").err
    assert first == "paropt: warning: old checkpoint"
    assert second.endswith(": RuntimeWarning: overflow")


@pytest.mark.parametrize("terminal", [20, 30, 40])
def test_the_stream_of_the_outermost_launcher_decides_on_colors(monkeypatch, terminal):
    names = {20: "hydra_pmi_proxy", 30: "mpiexec", 40: "bash"}
    monkeypatch.setattr(console, "os", SimpleNamespace(isatty=lambda _: True, getppid=lambda: 20))
    monkeypatch.setattr(console, "of_process", lambda process, _: names[process])
    monkeypatch.setattr(console, "parent_of", lambda process: process + 10)
    monkeypatch.setattr(console, "_is_terminal", lambda *given: given == (terminal, 2))
    assert console.on_terminal(2) == (terminal == 30)


def test_the_parent_of_this_process_is_found():
    assert console.parent_of(os.getpid()) == os.getppid()
