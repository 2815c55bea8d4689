"""The Python blocks of the README and the guide run as they are printed.

Those of distributed training run on two ranks. An emulated link makes each rank a node.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import code_blocks
import pytest
from code_blocks import ROOT, python_blocks
from tutorials import OTHER_PAGES


def uses(page, *words):
    return any(word in block.text for block in python_blocks(page) for word in words)


def run(page, folder):
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    launcher, environ = [], os.environ | {"PATH": path}
    if uses(page, "torch", "allreduce", "Averager"):
        launcher = [os.environ.get("PAROPT_MPIEXEC", "mpiexec"), "-n", "2"]
        environ["PAROPT_LINK"] = "10Gbit"
    return subprocess.run(
        [*launcher, sys.executable, code_blocks.__file__, page],
        cwd=folder, env=environ,
        capture_output=True, text=True, timeout=240, check=False,
    )  # fmt: skip


def case(page):
    marks = [pytest.mark.medium]
    if uses(page, "torch"):
        marks.append(pytest.mark.torch)
    if uses(page, "integrations"):
        marks.append(pytest.mark.frameworks)
    return pytest.param(page, marks=marks, id=str(page.relative_to(ROOT)))


@pytest.mark.parametrize("page", [case(page) for page in OTHER_PAGES if python_blocks(page)])
def test_the_blocks_of_a_page_run(page, tmp_path):
    shutil.copytree(ROOT / "examples", tmp_path / "examples")
    done = run(page, tmp_path)
    assert done.returncode == 0, done.stderr


@pytest.mark.medium
@pytest.mark.torch
@pytest.mark.needs_mpi
def test_the_readme_shows_what_its_blocks_print(tmp_path):
    shown = re.findall(r"^print\(.*\)  # (.*)", (ROOT / "README.md").read_text("utf-8"), re.M)
    command = [sys.executable, code_blocks.__file__, ROOT / "README.md"]
    assert shown
    printed = subprocess.check_output(command, cwd=tmp_path, text=True).splitlines()
    # test_examples.py compares the steps of regression.py, on two ranks.
    assert [line for line in printed if not line.startswith("step ")] == shown


@pytest.mark.parametrize(
    ("code", "error"),
    [("1 / zero", "ZeroDivisionError"), ("warn('old', DeprecationWarning)", "DeprecationWarning")],
)
def test_a_faulty_block_is_named_by_its_line(tmp_path, code, error):
    page = tmp_path / "page.md"
    page.write_text(
        "```python\nfrom warnings import warn\nzero = 0\n```\n"
        "<!-- not run: needs a GPU -->\n```python\nraise SystemExit\n```\n"
        f"- In a list:\n  ```python\n  {code}\n  ```\n"
    )
    done = run(page, tmp_path)
    assert done.returncode == 1
    assert 'page.md", line 11' in done.stderr
    assert done.stderr.splitlines()[-1].startswith(error)


@pytest.mark.parametrize(
    ("mbit", "budget", "fastest"), [(1000, 12, ["4 bits"]), (100, 1.2, ["1 bit", "PeriodicSync"])]
)
def test_the_link_budget_agrees_with_its_page(mbit, budget, fastest):
    command = [sys.executable, ROOT / "examples" / "link_budget.py", f"--mbit={mbit}"]
    first, *lines = subprocess.check_output(command, text=True).splitlines()
    seconds = {line.split(":")[0]: float(line.split()[-2]) for line in lines}
    assert float(first.split()[1]) == pytest.approx(budget, rel=0.01)
    assert [name for name in seconds if seconds[name] == min(seconds.values())] == fastest
