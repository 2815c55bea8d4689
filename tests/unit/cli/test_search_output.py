"""What a search and its check print and draw."""

import importlib
import re
from contextlib import nullcontext
from pathlib import Path

import pytest

from paropt_hpc.cli import console
from paropt_hpc.cli.compare import compare
from paropt_hpc.cli.optimize_check import check_search
from paropt_hpc.cli.search_output import show_results
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import EvaluationError
from paropt_hpc.experiments.optimise import optimise
from paropt_hpc.metaheuristics.settings.config import load_search

commands = importlib.import_module("paropt_hpc.cli.search")
SEARCH = """
objective = { command = "cat deck", templates = ["deck"] }
space."a_$_b_$" = { low = 0, high = 1 }
algorithm = { name = "grid", points = 3 }
run = { dir = "run", plots = false }
"""


@pytest.fixture
def settings(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("deck").write_text("rate {a_$_b_$}\ndone in 3 s\n")
    Path("search.toml").write_text(SEARCH)
    return lambda *assignments: load_search(Path("search.toml"), assignments)


def search(config):
    show_results(optimise(config, SerialCommunicator()), config, Path("run"))


def test_a_check_shows_command_files_and_value_and_changes_no_result(settings, capsys):
    config = settings("objective.label=rate")
    check_search(config, SerialCommunicator())
    shown = capsys.readouterr().out
    assert re.search(r"(?s)line 1: rate 0.5.*command +cat deck.*value +0.5 from 'rate 0.5'", shown)
    search(config)
    before = {path: path.read_bytes() for path in Path("run").glob("*.*")}
    check_search(config, SerialCommunicator())
    assert before == {path: path.read_bytes() for path in Path("run").glob("*.*")}


def test_a_failed_check_shows_the_output(settings, capsys):
    with pytest.raises(EvaluationError, match="no line with the label 'misfit'"):
        check_search(settings("objective.label=misfit"), SerialCommunicator())
    assert "done in 3 s" in capsys.readouterr().out


def test_the_first_result_is_shown_and_equal_values_are_noticed(settings, capsys, caplog):
    caplog.set_level("INFO", "paropt_hpc")
    search(settings())
    assert caplog.text.count("read 3.0 from 'done in 3 s' in standard output") == 1
    assert re.search(r"success +no", capsys.readouterr().out)


def test_searches_are_compared(settings, capsys):
    for name, label in (("a", "rate"), ("b", "done in")):
        optimise(settings(f"run.dir={name}", f"objective.label={label}"), SerialCommunicator())
    compare([Path("a"), Path("b")])
    assert re.search(r"best value +0[.\d]* +3 ", capsys.readouterr().out)


@pytest.mark.medium
def test_a_name_is_no_formula_in_plots(settings):
    search(settings("objective.label=rate", "run.plots=true", "algorithm.points=12"))
    assert Path("run/evaluations.png").stat().st_size > 10_000


@pytest.mark.parametrize("text", ["0:100:2", "[red]a[/]", "a\\", "\\[b]", "höhe", "=1+1"])
def test_text_stays_text(text, capsys):
    console.line(text)
    console.table([text], [[text]])
    console.error(text)
    assert "".join(capsys.readouterr()).split().count(text) == 4


def test_text_does_not_control_the_terminal(capsys):
    console.line("a\x1b[2J\udcff")
    assert capsys.readouterr().out == "a\\x1b[2J\\udcff\n"


def test_a_search_that_is_no_success_ends_the_command_with_an_error(settings, monkeypatch):
    monkeypatch.setattr(commands, "world", lambda: nullcontext(SerialCommunicator()))
    with pytest.raises(EvaluationError, match=r"have the same value.*--check"):
        commands.search_and_show(Path("search.toml"), settings)
    assert Path("run/summary.json").exists()
