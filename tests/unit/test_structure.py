"""The borders of `averaging`, `gossip` and `exchange`, beyond the layers that the linter checks."""

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest

import paropt_hpc

PACKAGE = Path(paropt_hpc.__file__).parent
ALLOWED = {"_transport"}  # the one exception of ours
ALLOWED |= {"_replace", "_asdict", "_fields", "_make", "_getframe"}  # documented by Python
# PyTorch has no public names for these.
ALLOWED |= {"_modules", "_parameters", "_C", "_dynamo", "_FrameAction", "_FrameExecStrategy"}
ALLOWED |= {"_is_profiler_enabled", "_buffers", "_non_persistent_buffers_set"}
FIRST_CALLS = """
import sys
import numpy as np
from mpi4py import MPI
from paropt_hpc import Averager

for options in {}, {"density": 0.1}, {"bits": 1}, {"topology": "ring", "bits": 4}:
    average = Averager(MPI.COMM_WORLD, **options)
    average.finish(average([np.ones(5000, "f4"), np.ones(3, "f4")]))
    average.load_state_dict(average.state_dict())
starts = "paropt_hpc.train", "paropt_hpc.runs", "paropt_hpc.torch", "torch"
assert not (loaded := [name for name in sys.modules if name.startswith(starts)]), loaded
"""


def as_attribute(node):
    match node:
        case ast.Call(ast.Name("getattr"), [owner, ast.Constant(str(name)), *_]):
            return ast.Attribute(owner, name)
    return node


def foreign_private_members(source):
    """Return the private attributes that are not those of `self`, or of an `old` pickle."""
    return [
        ast.unparse(node)
        for node in map(as_attribute, ast.walk(ast.parse(source)))
        if isinstance(node, ast.Attribute)
        and node.attr.startswith("_")
        and not (node.attr.endswith("__") or node.attr in ALLOWED)
        and ast.unparse(node.value) not in ("self", "cls", "super()", "old")
    ]


def test_the_check_sees_a_private_member():
    source = "self._own.size, self.part._share, comm._transport._traffic, super()._mix"
    assert foreign_private_members(source) == ["self.part._share", "comm._transport._traffic"]
    assert foreign_private_members("getattr(graph, '_sources', ())") == ["graph._sources"]


@pytest.mark.medium
@pytest.mark.parametrize(
    "pattern", ["averaging/**/*.py", "gossip/**/*.py", "exchange/**/*.py", "*/strategies/gossip.py"]
)
def test_no_class_uses_a_private_member_of_another(pattern):
    found = {
        str(file): foreign_private_members(file.read_bytes()) for file in PACKAGE.glob(pattern)
    }
    assert found
    assert {name: members for name, members in found.items() if members} == {}


@pytest.mark.medium
def test_a_first_call_loads_nothing_of_training():
    subprocess.run([sys.executable, "-c", FIRST_CALLS], check=True, timeout=120)


def test_the_table_of_parts_names_files_that_exist():
    root = Path(__file__).parents[2]
    page = (root / "docs" / "design" / "architecture.md").read_text(encoding="utf-8")
    tables = [rest.partition("\n\n")[0].splitlines() for rest in page.split("|---|\n")[1:3]]
    rows = [
        left.split("|")[2:-1] + right.split("|")[2:-1] for left, right in zip(*tables, strict=True)
    ]
    folders = "paropt_hpc", "csrc", "csrc/cuda", "tests", "benchmarks"
    files = [
        root / folder / name
        for row in rows
        for folder, cell in zip(folders, row, strict=True)
        for name in re.findall("`(.*?)`", cell)
    ]
    assert len(rows) == 6
    assert [file for file in files if not file.exists()] == []
