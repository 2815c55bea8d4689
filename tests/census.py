"""Count the test functions that the gate has run, and those that it has left out.

    python tests/census.py FOLDER [PART]

The runs have written to FOLDER by --outcomes. The functions are found in the source, so one that no
run has even collected shows too. Such a function fails the gate. With PART, only the functions of
that part of the gate count.
"""

import ast
import sys
from collections import defaultdict
from pathlib import Path

ROOT = Path(__file__).parents[1]
ENVIRONMENTS = "tests/slurm/", "tests/virtual_cluster/", "tests/wheel/"  # parts of `make test-all`
RAN, SKIPPED, FORGOTTEN = "ran", "skip on this machine", "are in no run"


def functions_in(root):
    """Yield the name of each test function, as pytest writes it."""

    def below(prefix, body):
        for node in body:
            if isinstance(node, ast.ClassDef) and node.name.startswith("Test"):
                yield from below(f"{prefix}::{node.name}", node.body)
            elif isinstance(node, ast.FunctionDef) and node.name.startswith("test"):
                yield f"{prefix}::{node.name}"

    for file in sorted(root.glob("tests/**/test_*.py")):
        if not file.is_relative_to(root / "tests/fixture"):
            yield from below(file.relative_to(root), ast.parse(file.read_bytes()).body)


def outcomes_in(folder):
    """Return the outcomes of all cases of each function, and "slow" or "torch" if so marked."""
    found = defaultdict(set)
    for file in folder.rglob("*.tsv"):
        for line in file.read_text("utf-8").splitlines():
            case, outcome = line.rsplit("\t", 1)
            found[case.partition("[")[0]].add(outcome)
    for file in *folder.rglob("*.slow"), *folder.rglob("*.torch"):
        for case in file.read_text("utf-8").splitlines():
            found[case.partition("[")[0]].add(file.suffix[1:])
    return found


def fate_of(function, outcomes):
    if outcomes & {"passed", "failed", "xfailed"}:
        return RAN
    if function.startswith(ENVIRONMENTS):
        return "need Slurm or the wheel (make test-all)"
    if function.startswith("tests/gpu/"):
        return "need a real GPU (make test-gpu)"
    if "slow" in outcomes:
        return "are slow (make test-all)"
    return SKIPPED if "skipped" in outcomes else FORGOTTEN


def part_of(function, outcomes):
    """Return the part of the gate that answers for a function; jobs.py divides them alike."""
    if function.startswith(("tests/cuda/", "tests/torch/cuda/", "tests/gpu/")):
        return "gpu"
    is_marked = "torch" in outcomes and not function.startswith(("tests/mpi/", "tests/with_jax/"))
    return "torch" if is_marked or function.startswith("tests/torch/") else "core"


def main(folder, root=ROOT, part=""):
    """Print the counts, and return the exit status."""
    outcomes, fates = outcomes_in(folder), defaultdict(list)
    for function in functions_in(root):
        fate = fate_of(function, outcomes[function])
        if fate == RAN or part in ("", part_of(function, outcomes[function])):
            fates[fate].append(function)
    for fate, label in (SKIPPED, "SKIPPED"), (FORGOTTEN, "NOT RUN"):
        for function in fates.get(fate, [])[:20]:
            print(label, function)
    ran = len(fates.pop(RAN, []))
    print(f"\n=== {ran} test functions ran, and {sum(map(len, fates.values()))} were left out")
    for fate, functions in sorted(fates.items()):
        print(f"{len(functions):5} {fate}")
    return int(FORGOTTEN in fates)


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), ROOT, *sys.argv[2:]))
