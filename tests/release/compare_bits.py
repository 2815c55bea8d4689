"""Compare `Averager` and the strategies with a release: the same bits, and as few Python calls.

    python tests/release/compare_bits.py FOLDER_OF_THE_RELEASE [--ranks 3] [--gpu] [--only REGEX]

Each side is one job of bit_cases.py, which needs release 0.8.0 or later. Without a GPU, start it
as ``python tests/cuda/runtime python tests/release/compare_bits.py ... --gpu --checkout FOLDER``.
The release then runs on the GPUs in software of its own checkout, which have its CUDA kernels.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

MAX_CALLS = 1.1  # over the release's: the shortest steps have 20, and a feature may add one or two


def results(package: Path | None, given: argparse.Namespace, states: str) -> dict[str, list]:
    """Return the digest and the number of calls of each case."""
    launcher = [os.environ.get("PAROPT_MPIEXEC", "mpiexec"), "-n", str(given.ranks)]
    script = [
        Path(__file__).with_name("bit_cases.py"),
        "cupy" if given.gpu else "numpy",
        given.only,
        states,
    ]
    paths = [str(package.resolve()) if package else "", os.environ.get("PYTHONPATH", "")]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, paths))}
    # Not by ``-m mpi4py``, which may overwrite the first folder of the path.
    command = [*launcher, sys.executable, *script]
    if package and given.checkout:
        command = [sys.executable, given.checkout / "tests/cuda/runtime", *command]
        environment.setdefault("EMULATED_GPUS", "4")
    file, found = json.loads(subprocess.check_output(command, env=environment, timeout=1200))
    if Path(file).is_relative_to(given.release.resolve()) != bool(package):
        sys.exit(f"the job for {package or 'the present package'} has imported {file}")
    return found


def differences(old: dict[str, list], new: dict[str, list]) -> list[str]:
    """Return a line for each case that has changed its bits, or makes clearly more calls."""
    found = []
    for name, (digest, calls) in old.items():
        if new[name][0] != digest:
            found.append(f"{name}: the bits differ")
        if new[name][1] > MAX_CALLS * calls:
            found.append(f"{name}: {new[name][1]} Python calls in a step, against {calls}")
    return found


def main() -> int:
    """Print the differences, and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("release", type=Path)
    parser.add_argument("--ranks", type=int, default=3)
    parser.add_argument("--gpu", action="store_true", help="with arrays of CuPy")
    parser.add_argument("--checkout", type=Path, help="the source of the release")
    parser.add_argument("--only", default="", help="a regular expression for the names of cases")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as states:
        old = results(given.release, given, states)
        new = results(None, given, states)
    found = differences(old, new)
    before, now = (sum(calls for _, calls in one.values()) for one in (old, new))
    print(*found, f"{len(old)} cases; {now} Python calls, against {before}", sep="\n")
    return int(bool(found) or not old)


if __name__ == "__main__":
    sys.exit(main())
