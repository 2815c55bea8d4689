"""The borders between classes, beyond the layers that the linter checks."""

import ast
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

import paropt_hpc

PACKAGE = Path(paropt_hpc.__file__).parent
ALLOWED = {"_replace", "_asdict", "_fields", "_make", "_getframe"}  # documented by Python
# Users get the native requests, whose other methods must stay out of their sight.
ALLOWED |= {"_wait_in_background", "_has_succeeded", "_advance", "_advance_until", "_volume"}
# Other libraries have no public names for these, and classes of ours have members of those names.
THEIRS = (
    r"(module|part|layer)\._(modules|parameters|buffers)|.*pool\._processes|accelerator\..*"
    r"|tensor\._version|buffer\._values|.*c10d\._world|.*options\._timeout|server\._lock"
)
MIGRATED = {"algorithm._names", "algorithm._first_control"}  # to convert the algorithm's own state
# The manual tells users to subclass these, so our own members need a prefix.
BASE_CLASSES = {"Algorithm", "Exchange", "Optimizer", "Strategy"}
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


def members_of(tree):
    """Return the names that the classes of a module define, or set on `self`."""
    found = set()
    for kind in filter(lambda node: isinstance(node, ast.ClassDef), ast.walk(tree)):
        for node in ast.walk(kind):
            match node:
                case ast.FunctionDef(name) | ast.Name(name, ast.Store()):
                    found.add(name)
                case ast.Attribute(ast.Name("self"), name, ast.Store()):
                    found.add(name)
    return found


def foreign_private_members(tree, ours):
    """Return the uses of private members of `ours` that another module has defined.

    A class may read those of its bases, and a migration those of an `old` pickle.
    """
    classes = [node for node in ast.walk(tree) if isinstance(node, ast.ClassDef)]
    owners = {"self", "cls", "super()", "old"}
    owners |= {ast.unparse(base) for kind in classes for base in kind.bases}
    foreign = ours - members_of(tree) - ALLOWED
    return [
        ast.unparse(node)
        for node in map(as_attribute, ast.walk(tree))
        if isinstance(node, ast.Attribute)
        and node.attr in foreign
        and re.fullmatch("_(?!paropt_).*(?<!__)", node.attr)
        and ast.unparse(node.value) not in owners
    ]


@pytest.fixture(scope="module")
def trees():
    files = PACKAGE.rglob("*.py")
    return {str(file.relative_to(PACKAGE)): ast.parse(file.read_bytes()) for file in files}


def test_the_check_sees_a_private_member():
    source = "self._own.size, self.part._share, super()._mix, getattr(graph, '_sources', ()), x._C"
    found = foreign_private_members(ast.parse(source), {"_own", "_share", "_mix", "_sources"})
    assert sorted(found) == ["graph._sources", "self.part._share"]


@pytest.mark.medium
def test_no_module_uses_a_private_member_of_another(trees):
    ours = set().union(*map(members_of, trees.values()))
    found = {name: foreign_private_members(tree, ours) for name, tree in trees.items()}
    uses = [(name, one) for name, members in found.items() for one in set(members) - MIGRATED]
    assert [(name, one) for name, one in uses if not re.fullmatch(THEIRS, one)] == []


@pytest.mark.medium
def test_only_members_of_the_users_base_classes_have_the_prefix(trees):
    nodes = [node for tree in trees.values() for node in ast.walk(tree)]
    bases = [node for node in nodes if isinstance(node, ast.ClassDef) and node.name in BASE_CLASSES]
    members = set().union(*map(members_of, trees.values()))
    members |= {node.attr for node in nodes if isinstance(node, ast.Attribute)}
    prefixed = {name for name in members if name.startswith("_paropt_")}
    assert prefixed
    assert prefixed <= set().union(*map(members_of, bases))


def imported_at_once(node):
    """Yield the imports that run when a module is loaded, as text."""
    if isinstance(node, ast.Import | ast.ImportFrom):
        yield ast.unparse(node)
    elif not isinstance(node, ast.FunctionDef):
        for child in ast.iter_child_nodes(node):
            yield from imported_at_once(child)


@pytest.mark.medium
def test_migrations_are_imported_only_inside_functions(trees):
    layered = {name: tree for name, tree in trees.items() if not name.startswith("_stored/")}
    imports = [(name, one) for name, tree in layered.items() for one in imported_at_once(tree)]
    assert imports
    assert [(name, one) for name, one in imports if re.search(r"\b_stored\b", one)] == []


@pytest.mark.medium
def test_no_string_names_a_module_of_a_higher_layer(trees):
    settings = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text("utf-8"))
    layers = settings["tool"]["importlinter"]["contracts"][0]["layers"]
    depth = {part: place for place, layer in enumerate(layers) for part in layer.split(" | ")}
    named = [
        (name, own, found[1])
        for name, tree in trees.items()
        if (own := re.match(r"\w+", name)[0]) in depth
        for node in ast.walk(tree)
        if isinstance(node, ast.Constant)
        if (found := re.fullmatch(r"paropt_hpc\.(\w+)[\w.:]*", str(node.value)))
        if found[1] in depth and found[1] != own
    ]
    assert named
    assert [(name, other) for name, own, other in named if depth[other] <= depth[own]] == []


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


def test_the_architecture_page_is_short_and_its_paths_exist():
    root = Path(__file__).parents[2]
    page = (root / "docs" / "design" / "architecture.md").read_text(encoding="utf-8")
    paths = re.findall(r"`([\w/]+(?:/|\.py|\.[ch]pp))`", page.partition("## Layers")[2])
    known = [root / "paropt_hpc", *root.glob("paropt_hpc/**/*"), *root.glob("csrc/**/*")]
    assert len(page.split()) <= 1500
    assert paths
    assert [path for path in paths if not any(one.match(path) for one in known)] == []


def test_only_what_the_build_writes_has_a_leading_underscore():
    sources = Path(__file__).parents[2] / "paropt_hpc"
    files = [file for file in sources.rglob("_[!_]*") if file.is_file() and file.suffix != ".pyc"]
    built = "_native", "_mpi", "_cuda", "_commit"
    assert files
    assert [file for file in files if file.suffix == ".py" or not file.name.startswith(built)] == []
