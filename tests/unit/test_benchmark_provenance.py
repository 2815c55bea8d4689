"""Every published figure comes from code that a reader can check out."""

import importlib
import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FIRST_RELEASE = "2dad7c3"

each_result = pytest.mark.parametrize(
    "path", sorted(ROOT.glob("benchmarks/results/*.json")), ids=lambda path: path.name
)
needs_git = pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")


def provenances(path):
    result = json.loads(path.read_text())
    return [run["provenance"] for run in result.get("runs", [result])] + result.get("earlier", [])


def git(folder, *words):
    command = ["git", "-c", "user.name=test", "-c", "user.email=", "-c", "commit.gpgsign=false"]
    done = subprocess.run([*command, *words], cwd=folder, capture_output=True, text=True)
    return done.stdout.split()


@pytest.fixture(scope="module")
def history():
    commits = git(ROOT, "rev-list", "HEAD")
    if not any(commit.startswith(FIRST_RELEASE) for commit in commits):
        pytest.skip("this checkout lacks the history")
    return commits


@each_result
def test_a_result_names_its_processor_and_committed_code(path):
    for about in provenances(path):
        assert re.fullmatch("[0-9a-f]{7,}", str(about["commit"])), "commit, build and measure again"
        assert about["processor"]
        assert "recovered" not in about


@needs_git
@each_result
def test_the_commits_of_a_result_are_in_the_history(path, history):
    named = {about["commit"] for about in provenances(path)}
    assert [one for one in named if not any(commit.startswith(one) for commit in history)] == []


@needs_git
@pytest.mark.parametrize(
    ("written", "mark"),
    [
        ("benchmarks/results/new.json", ""),
        ("README.md", ""),
        ("benchmarks/bench_new.py", "-dirty"),
        ("csrc/kernel.cpp", "-dirty"),
        ("installed/kernel.py", "-dirty"),
    ],
)
def test_edited_untracked_or_stale_code_marks_the_commit(monkeypatch, tmp_path, written, mark):
    def write(name, text):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)

    for name in ("csrc/kernel.cpp", "paropt_hpc/kernel.py", "installed/kernel.py"):
        write(name, "committed")
    for words in (["init"], ["add", "csrc", "paropt_hpc"], ["commit", "-m", "first"]):
        git(tmp_path, *words)
    write(written, "other")
    monkeypatch.syspath_prepend(ROOT / "benchmarks")
    results = importlib.import_module("harness.results")
    monkeypatch.setattr(results, "ROOT", tmp_path)
    monkeypatch.setattr("paropt_hpc.__path__", [str(tmp_path / "installed")])
    assert results._commit.__wrapped__() == git(tmp_path, "rev-parse", "--short", "HEAD")[0] + mark
