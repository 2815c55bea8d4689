"""The comparison of `make test-release` reports each way in which a program can break."""

import runpy
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PROGRAMS = """
import os, time
NEW = not os.environ.get("PYTHONPATH", "").endswith("old")
def error_a(seed): return 1 / (not NEW)
def error_b(seed): return time.sleep(99 * NEW) or 0
def error_c(seed): return NEW
def error_d(seed): return float("nan") if NEW and seed < 2 else 0
def error_e(seed): return os._exit(0) if NEW else 0
def error_f(seed): return seed + NEW
"""


@pytest.mark.medium
def test_each_kind_of_break_is_reported(tmp_path):
    (tmp_path / "old/paropt_hpc").mkdir(parents=True)
    (tmp_path / "p.py").write_text(PROGRAMS)
    script = Path(__file__).parents[1] / "release/compare_programs.py"
    command = [sys.executable, script, "old", "p.py", "--seconds=5"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    expected = "now raises ZeroDivision", "now hangs", "median", "on 2 seeds", "status 0", "ok p::"
    for line, words in zip(done.stdout.splitlines(), expected, strict=True):
        assert words in line
    assert done.returncode == 1


def test_a_program_that_is_broken_on_purpose_must_fail():
    judged = runpy.run_path(str(ROOT / "tests/release/compare_programs.py"))["judged"]
    listed = {"p::a": "its step"}
    assert (judged("p::a", "now hangs", listed), judged("p::b", "now hangs", listed)) == (
        "",
        "now hangs",
    )
    assert "but works" in judged("p::a", "", listed)


def test_each_break_quotes_its_upgrade_step():
    listed = tomllib.loads((ROOT / "tests/release/broken_on_purpose.toml").read_text("utf-8"))
    newest = (ROOT / "CHANGELOG.md").read_text("utf-8").split("\n## ")[1]
    assert [name for name, step in listed.items() if not (step and step in newest)] == []
