"""Every published figure comes from code that a reader can check out."""

import importlib
import json
import re
import shutil
import subprocess
from functools import partial
from importlib.metadata import distributions
from pathlib import Path

import pytest

from paropt_hpc._util import commit

pytestmark = pytest.mark.medium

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


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def head(folder):
    return git(folder, "rev-parse", "--short", "HEAD")[0]


def commit_files(folder, text, *names):
    for name in names:
        write(folder / name, text)
    git(folder, "add", *names)
    git(folder, "commit", "-m", text)


@pytest.fixture
def measured(monkeypatch, tmp_path):
    """Make tmp_path an installed clone; return a function for the commit that a result names."""
    git(tmp_path, "init")
    commit_files(tmp_path, "committed", "csrc/kernel.cpp", "paropt_hpc/kernel.py")
    write(tmp_path / "installed/kernel.py", "committed")
    write(tmp_path / "installed/_commit.txt", head(tmp_path))
    monkeypatch.syspath_prepend(ROOT / "benchmarks")
    results = importlib.import_module("harness.results")
    monkeypatch.setattr(results, "ROOT", tmp_path)
    monkeypatch.setattr(commit, "_PACKAGE", tmp_path / "installed")
    monkeypatch.setattr(commit, "commit", commit.commit.__wrapped__)
    monkeypatch.setattr("paropt_hpc.__path__", [str(tmp_path / "installed")])
    monkeypatch.setattr(results, "distributions", partial(distributions, path=[str(tmp_path)]))
    return results._commit.__wrapped__


@pytest.fixture(scope="module")
def history():
    commits = git(ROOT, "rev-list", "HEAD")
    if not any(commit.startswith(FIRST_RELEASE) for commit in commits):
        pytest.skip("expected: this checkout lacks the history")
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
@pytest.mark.usefixtures("history")
def test_no_release_is_credited_with_later_code(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "benchmarks")
    version_of = importlib.import_module("harness.versions").version_of
    released = {}
    for folder in ROOT.glob("tests/fixture/releases/*"):
        project = " ".join(git(ROOT, "show", f"{folder.name}:pyproject.toml"))
        commits = released.setdefault(re.search('version = "(.*?)"', project)[1], set())
        commits.update(commit[:7] for commit in git(ROOT, "rev-list", folder.name))
    results = ROOT.glob("benchmarks/results/*.json")
    named = {(version_of(one), one["commit"][:7]) for path in results for one in provenances(path)}
    credited = [(version, commit) for version, commit in named if version in released]
    assert credited
    assert [commit for version, commit in credited if commit not in released[version]] == []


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
def test_edited_untracked_or_stale_code_marks_the_commit(measured, tmp_path, written, mark):
    write(tmp_path / written, "other")
    assert measured() == head(tmp_path) + mark


@needs_git
@pytest.mark.parametrize(
    ("changed", "mark"),
    [
        ("benchmarks/results/new.json", ""),
        ("benchmarks/bench_new.py", ""),
        ("csrc/kernel.cpp", "-dirty"),
        ("csrc/new.hpp", "-dirty"),
        ("setup.py", "-dirty"),
    ],
)
def test_a_commit_needs_a_new_build_if_it_changes_the_package(measured, tmp_path, changed, mark):
    commit_files(tmp_path, "other", changed)
    assert measured() == head(tmp_path) + mark


@needs_git
@pytest.mark.parametrize("built", ["{}+changes", "0000000", ""])
def test_a_build_of_edited_or_unknown_sources_marks_a_clean_clone(measured, tmp_path, built):
    write(tmp_path / "installed/_commit.txt", built.format(head(tmp_path)))
    assert measured() == head(tmp_path) + "-dirty"


@needs_git
@pytest.mark.parametrize(("editable", "mark"), [(False, ""), (True, "-dirty")])
def test_an_editable_install_marks_a_clean_clone(measured, tmp_path, editable, mark):
    origin = {"url": tmp_path.as_uri(), "dir_info": {"editable": editable}}
    write(tmp_path / "paropt_hpc-1.dist-info/direct_url.json", json.dumps(origin))
    assert measured() == head(tmp_path) + mark


@needs_git
@pytest.mark.medium
def test_a_release_names_the_figures_from_before_its_version(monkeypatch, tmp_path):
    monkeypatch.syspath_prepend(ROOT / "benchmarks")
    check, runs = importlib.import_module("check_readme"), []
    git(tmp_path, "init")
    for version in '"1"', '"2"', '"2"\nname = "later"':
        commit_files(tmp_path, f"[project]\nversion = {version}", "pyproject.toml")
        runs.append({"provenance": {"commit": head(tmp_path)}})
    dirty = {"provenance": {"commit": head(tmp_path) + "-dirty"}}
    figures = {"new": runs[1:], "mixed": runs, "dirty": [dirty]}
    assert [*check.outdated(figures, check.commits_of_version(tmp_path))] == ["mixed", "dirty"]
    write(tmp_path / "pyproject.toml", '[project]\nversion = "3"')
    assert [*check.outdated(figures, check.commits_of_version(tmp_path))] == [*figures]
