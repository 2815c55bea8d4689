"""Plant random faults in a copy of the installed package, and see which the quick tests catch.

    .venv-mpich/bin/python tests/mutate.py [--seed 0] [--count 30] [--parts charts] [--only 3 17]

Each fault changes one operator or constant of the files in `PARTS`, outside the code for GPUs.
Read those that survive: some change no result, and the others need a test.
"""

import argparse
import ast
import os
import random
import re
import runpy
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

import paropt_hpc

ROOT = Path(__file__).parents[1]
PARTS = runpy.run_path(str(ROOT / "tests/mutated_parts.py"))["PARTS"]
FOR_GPUS = re.compile("gpu|cuda|cupy|nccl|device|stream", re.IGNORECASE)
PAIRS = [(ast.Add, ast.Sub), (ast.Mult, ast.Div), (ast.And, ast.Or), (ast.Eq, ast.NotEq)]
PAIRS += [(ast.Lt, ast.LtE), (ast.Gt, ast.GtE), (ast.In, ast.NotIn), (ast.Is, ast.IsNot)]
SWAPPED = dict(PAIRS) | {new: old for old, new in PAIRS}
SWAPPED |= {ast.FloorDiv: ast.Mult, ast.Mod: ast.FloorDiv, ast.Pow: ast.Mult}


class Site(NamedTuple):
    file: Path
    number: int  # among the nodes that `changeable` yields


def changeable(node):
    """Yield the operations and the constants."""
    if isinstance(node, ast.FunctionDef | ast.ClassDef) and FOR_GPUS.search(node.name):
        return
    operator = node.ops[0] if isinstance(node, ast.Compare) else getattr(node, "op", None)
    is_number = isinstance(node, ast.Constant) and isinstance(node.value, int | float)
    if is_number or type(operator) in SWAPPED:
        yield node
    for child in ast.iter_child_nodes(node):
        yield from changeable(child)


def change(node):
    match node:
        case ast.Constant(bool(value)):
            node.value = not value
        case ast.Constant(value):
            node.value = 2 * value or 1
        case ast.Compare():
            node.ops[0] = SWAPPED[type(node.ops[0])]()
        case _:
            node.op = SWAPPED[type(node.op)]()


def related_tests(package, parts):
    """Return the tests of each file of these parts. The last pattern that matches a file counts."""
    found = {
        file: (part, tests)
        for part, sources in PARTS.items()
        for patterns, tests in sources.items()
        for pattern in patterns.split()
        for file in package.glob(pattern)
    }
    return {file: tests for file, (part, tests) in sorted(found.items()) if part in parts}


def sites_in(files):
    for file in (one for one in files if not FOR_GPUS.search(one.name)):
        lines = file.read_text("utf-8").splitlines()
        for number, node in enumerate(changeable(ast.parse(file.read_bytes()))):
            if not FOR_GPUS.search(lines[node.lineno - 1]):
                yield Site(file, number)


def plant(site):
    """Change the file, and return a description."""
    tree = ast.parse(site.file.read_bytes())
    node = list(changeable(tree))[site.number]
    before = ast.unparse(node)
    change(node)
    site.file.write_text(ast.unparse(tree), "utf-8")
    return f"{node.lineno}: {before[:60]} -> {ast.unparse(node)[:60]}"


def first_failure(package, tests):
    """Return the test that fails first; empty if all pass."""
    environment = os.environ | {"PYTHONPATH": str(package.parent)}
    for ranks, paths in tests:
        launcher = [Path(sys.executable).with_name("mpiexec"), "-n", str(ranks)] if ranks else []
        command = [*launcher, sys.executable, "-P", "-m", "pytest", "-qx", "--timeout=60"]
        command += ["-m", "not medium and not slow", *(f"tests/{one}" for one in paths.split())]
        command += ["--marked=ranks"] if ranks else []  # as in `make test`
        done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
        if done.returncode:
            names = re.findall(r"(?:FAILED|ERROR|failed in) (tests/\S+)", done.stdout + done.stderr)
            return names[0] if names else f"status {done.returncode} of {paths}"
    return ""


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--count", type=int, default=30)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=[*PARTS])
    parser.add_argument("--only", type=int, nargs="+", help="the numbers of the faults to try")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as own:
        package = shutil.copytree(paropt_hpc.__path__[0], Path(own, "paropt_hpc"))
        related = related_tests(package, given.parts)
        drawn = random.Random(given.seed).sample(list(sites_in(related)), given.count)
        numbers = given.only or range(given.count)
        needed = dict.fromkeys(job for number in numbers for job in related[drawn[number].file])
        if test := first_failure(package, needed):
            sys.exit(f"{test} fails without a planted fault")
        caught = 0
        for number in numbers:
            site = drawn[number]
            source = site.file.read_bytes()
            print(f"{number} {site.file.relative_to(package)}:{plant(site)}", flush=True)
            test = first_failure(package, related[site.file])
            print(f"    caught by {test}" if test else "    SURVIVED", flush=True)
            caught += bool(test)
            site.file.write_bytes(source)
        print(f"{caught} of {len(numbers)} faults were caught")


if __name__ == "__main__":
    main()
