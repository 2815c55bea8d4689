"""The workflow, the pre-commit hooks and CONTRIBUTING.md follow the Makefile and pyproject.toml."""

import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def text(name):
    return (ROOT / name).read_text(encoding="utf-8")


PARTS = re.search(r"FULL_PARTS := (.*)", text("Makefile").replace("\\\n", ""))[1].split()


def test_the_workflow_runs_the_gate_and_every_part():
    workflow = text(".github/workflows/ci.yml")
    assert "run: .ci/run" in workflow
    assert re.search(r"part: \[(.*)\]", workflow)[1].split(", ") == PARTS


@pytest.mark.slow
@pytest.mark.gate
@pytest.mark.parametrize("samples", ["tests/guide/:1", "tests/torch/:1"])
def test_the_gate_always_has_few_bits_inside_the_frameworks(samples):
    marks = re.search(r"GATE_MARKS := (.*)", text("Makefile"))[1]
    chosen = ["-m", marks, f"--samples={samples}", "tests/torch/test_frameworks.py"]
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", *chosen]
    listed = subprocess.check_output(command, cwd=ROOT, text=True, timeout=120)
    assert re.findall(r"::(\w+)", listed) == ["test_frameworks_send_few_bits_and_resume_to_the_bit"]


def test_the_guide_for_contributors_names_every_part_and_folder():
    folders = [path for path in (ROOT / "paropt_hpc").iterdir() if (path / "__init__.py").exists()]
    names = [*PARTS, *(f"{path.name}/" for path in folders)]
    assert [name for name in names if f"`{name}`" not in text("CONTRIBUTING.md")] == []


def test_the_hooks_have_the_versions_of_make_lint():
    lint = tomllib.loads(text("pyproject.toml"))["project"]["optional-dependencies"]["lint"]
    hooks = re.findall(r'additional_dependencies: \["(.*)"\]', text(".pre-commit-config.yaml"))
    assert hooks
    assert set(hooks) <= set(lint)
