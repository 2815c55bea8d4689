"""The names of the reference exist, and the guide and the examples import no others."""

import pkgutil
import re
import runpy
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
listed = runpy.run_path(str(ROOT / "tests" / "compat" / "public_names.py"))["listed"]
LISTED = listed((ROOT / "docs" / "reference" / "public-names.md").read_text(encoding="utf-8"))
NEEDS = [
    "nothing",
    pytest.param("torch", marks=pytest.mark.torch),
    pytest.param(
        "frameworks", marks=[pytest.mark.torch, pytest.mark.medium, pytest.mark.frameworks]
    ),
]


def needed_by(name):
    if name.startswith("paropt_hpc.accel"):
        return "mpi"
    if re.search(r"integrations\.(accelerate|lightning|transformers)", name):
        return "frameworks"
    return "torch" if name.startswith("paropt_hpc.torch") else "nothing"


@pytest.mark.parametrize("needs", NEEDS)
def test_the_names_of_the_reference_exist(needs):
    assert [pkgutil.resolve_name(name) for name in LISTED if needed_by(name) == needs]


def imported_by(text):
    """Return the modules and names of the package that a page or a program imports."""
    found = {*re.findall(r"^ *import (paropt_hpc[\w.]*)", text, re.MULTILINE)}
    for module, names in re.findall(r"from (paropt_hpc[\w.]*) import (\([^)]*|[\w, ]+)", text):
        found |= {f"{module}:{name}" for name in re.findall(r"(\w+)(?: as \w+)?", names)}
    return found


def private_among(names):
    public = {*LISTED, *(name.partition(":")[0] for name in LISTED)}
    return sorted(name for name in names if not {name, name.replace(":", ".")} & public)


def test_the_guide_and_the_examples_import_only_public_names():
    files = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/**/*.py")]
    names = set().union(*(imported_by(file.read_text(encoding="utf-8")) for file in files))
    assert "paropt_hpc.torch:compress_gradients" in names
    assert private_among(names) == []


def test_the_check_sees_a_private_import():
    text = "import paropt_hpc.new\nfrom paropt_hpc.torch import (\n  Muon as M,\n  New,\n  hooks)"
    assert private_among(imported_by(text)) == ["paropt_hpc.new", "paropt_hpc.torch:New"]
