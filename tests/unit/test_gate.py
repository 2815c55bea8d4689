"""tests/gate.py: the changed folders choose the slow tests, and the commit's hash does not."""

import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
SCRIPT = ROOT / "tests" / "gate.py"
GATE = runpy.run_path(str(SCRIPT))
ALL = {f"tests/{suite}:{count}" for suite, count in GATE["SUITES"].items()}
CLI = {sample for sample in ALL if sample.startswith(("tests/unit/cli/", "tests/guide/"))}

pytestmark = pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")


def git(folder: Path, words: str) -> None:
    author = ["-c", "user.name=test", "-c", "user.email=test@localhost"]
    subprocess.run(["git", *author, *words.split()], cwd=folder, check=True, capture_output=True)


def write(file: Path) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(file.name)


def commit(folder: Path, name: str, options: str = "") -> None:
    write(folder / name)
    git(folder, "add .")
    git(folder, f"commit -m change {options}")


def chosen(folder: Path, *base: str, env: dict[str, str] | None = None) -> set[str]:
    command = [sys.executable, "-S", SCRIPT, *base]
    return set(subprocess.check_output(command, cwd=folder, env=env, text=True).strip().split(","))


@pytest.fixture
def branch(tmp_path: Path) -> Path:
    """Return a repository without a remote, on a branch that has changed the command line."""
    git(tmp_path, "init -b main first")
    commit(folder := tmp_path / "first", "setup.py")
    git(folder, "switch -c topic")
    commit(folder, "paropt_hpc/cli/main.py")
    return folder


@pytest.mark.medium
def test_amending_and_further_commits_drop_no_test(branch: Path) -> None:
    assert chosen(branch) == CLI
    git(branch, "commit --amend -m reworded")
    assert chosen(branch) == CLI
    commit(branch, "docs/index.md", "--amend")
    amended = chosen(branch)
    commit(branch, "slurm/job.sbatch")
    assert CLI < amended < chosen(branch) < ALL
    assert not chosen(branch, "HEAD~") & CLI


def test_a_clone_compares_with_its_remote_and_counts_uncommitted_files(branch: Path) -> None:
    git(branch.parent, "clone -b main first second")
    clone = branch.with_name("second")
    assert chosen(clone) == ALL
    write(clone / "paropt_hpc/cli/new.py")
    assert chosen(clone) == CLI


def test_a_moved_file_counts_where_it_was(branch: Path) -> None:
    git(branch, "mv setup.py paropt_hpc/cli")
    assert chosen(branch) == ALL


def test_without_a_base_all_folders_count(branch: Path) -> None:
    git(branch.parent, f"clone --depth=1 --no-single-branch {branch.as_uri()} shallow")
    assert chosen(branch.with_name("shallow")) == ALL
    assert chosen(branch / "paropt_hpc") == ALL  # as an archive unpacked inside a repository
    assert chosen(branch, env={"PATH": ""}) == ALL
    git(branch, "branch -M main")
    write(branch / "docs/index.md")
    assert chosen(branch) == ALL


def test_the_tables_follow_the_tree() -> None:
    assert [start for start in GATE["FOLDERS"] if not any(ROOT.glob(f"{start}*"))] == []
    assert {suite for suites in GATE["FOLDERS"].values() for suite in suites} == {*GATE["SUITES"]}
    # The first always runs; the others have targets of their own, or are data.
    starts = (
        "compat/",
        "slurm/",
        "torch/cuda/",
        "wheel/",
        "with_jax/",
        "fixture/",
        *GATE["SUITES"],
    )
    files = [str(file.relative_to(SCRIPT.parent)) for file in SCRIPT.parent.rglob("test_*.py")]
    assert [file for file in files if not file.startswith(starts)] == []
