"""Run small programs of users on a release and on today's package, and report what has broken.

    python tests/release/compare_programs.py FOLDER_OF_THE_RELEASE [FILE ...]

A file of programs/ has functions named ``error_*``. Each takes a seed, uses only what the release
offers, and returns how far it has ended from its goal, scaled so that errors below 0.01 do not
matter. A file whose name ends in ``_on_3`` runs on 3 ranks.
"""

import argparse
import ast
import contextlib
import json
import math
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
import tomllib
from pathlib import Path

HERE = Path(__file__).parent
NEGLIGIBLE, FACTOR = 0.01, 2
Outcome = list[float] | str  # the errors by seed, or how the program has failed


def outcomes(file: Path, package: Path | None, seeds: int, seconds: float) -> dict[str, Outcome]:
    """Run all programs of a file; after one has failed, the others get new processes."""
    functions = (one for one in ast.parse(file.read_bytes()).body if type(one) is ast.FunctionDef)
    names, found = [one.name for one in functions if one.name.startswith("error_")], {}
    ranks = file.stem.partition("_on_")[2]
    launcher = [os.environ.get("PAROPT_MPIEXEC", "mpiexec"), "-n", ranks] if ranks else []
    environment = os.environ | ({"PYTHONPATH": str(package.resolve())} if package else {})
    while rest := names[len(found) :]:
        with tempfile.TemporaryDirectory() as folder:
            script = HERE.resolve() / "run_programs.py"
            command = [*launcher, sys.executable, script, file.resolve(), str(seeds), *rest]
            found |= zip(rest, watched(command, environment, Path(folder), seconds), strict=False)
    return found


def watched(command: list, environment: dict, folder: Path, seconds: float) -> list[Outcome]:
    """Return the outcomes up to the first failure, which may be a program that hangs."""
    results, log = folder / "results", folder / "log"
    results.touch()
    with log.open("w") as output:
        process = subprocess.Popen(
            command, env=environment, cwd=folder, stdout=output, stderr=output, process_group=0,
            stdin=subprocess.DEVNULL,
        )  # fmt: skip
    try:
        while (
            status := process.poll()
        ) is None and time.time() - results.stat().st_mtime < seconds:
            time.sleep(0.05)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
    ended = "hangs" if status is None else f"ends with status {status}: {log.read_text()[-300:]}"
    raised = [file.read_text() for file in sorted(folder.glob("raised-*"))]
    return [*map(json.loads, results.read_text().splitlines()), (*raised, ended)[0]]


def verdict(old: Outcome, new: Outcome) -> str:
    """Return what is wrong with a program today, or an empty text."""
    if isinstance(new, str):
        return f"also fails in the release, and {new}" if isinstance(old, str) else f"now {new}"
    if isinstance(old, str):
        return ""
    old, new = ([math.inf if math.isnan(one) else one for one in side] for side in (old, new))
    before, now = statistics.median(old), statistics.median(new)
    if now > FACTOR * before + NEGLIGIBLE:
        return f"ends clearly worse: the median error is {now:.3g}, and was {before:.3g}"
    # A median hides the seeds that go wrong; but a single one may be chance.
    if (bad := sum(one > FACTOR * max(old) + NEGLIGIBLE for one in new)) > 1:
        return f"ends clearly worse on {bad} seeds: up to {max(new):.3g}, and was {max(old):.3g}"
    return ""


def judged(name: str, fault: str, on_purpose: dict[str, str]) -> str:
    """Return the fault of a program, unless it is broken on purpose; then it must have one."""
    if name not in on_purpose:
        return fault
    return "" if fault else "is listed as broken on purpose, but works"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("release", type=Path, help="the folder that has the release's paropt_hpc")
    parser.add_argument("files", type=Path, nargs="*", default=sorted(HERE.glob("programs/*.py")))
    parser.add_argument("--seeds", type=int, default=10)
    parser.add_argument("--seconds", type=float, default=120, help="after which a seed hangs")
    given, broken = parser.parse_args(), 0
    if not (given.release / "paropt_hpc").is_dir():
        parser.error(f"{given.release} has no paropt_hpc; make test-release installs it")
    on_purpose = tomllib.loads((HERE / "broken_on_purpose.toml").read_text(encoding="utf-8"))
    for file in given.files:
        old, new = (
            outcomes(file, one, given.seeds, given.seconds) for one in (given.release, None)
        )
        for name in new:
            fault = judged(f"{file.stem}::{name}", verdict(old[name], new[name]), on_purpose)
            broken += bool(fault)
            note = fault or (f"in the release it {old[name]}" if type(old[name]) is str else "")
            print("FAILED" if fault else "ok", f"{file.stem}::{name}", note, flush=True)
    sys.exit(f"{broken} programs have broken" if broken else 0)


if __name__ == "__main__":
    main()
