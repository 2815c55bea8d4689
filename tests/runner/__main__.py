"""Start or print the test jobs of targets of make, which tests/jobs.py lists.

    python tests/runner --list          the jobs of the gate
    python tests/runner test-mpi        as `make test-mpi` does, after the build

The variables of make come from the environment, and make installs what a job needs. A job that
fails does not stop the others.
"""

import argparse
import contextlib
import fcntl
import functools
import os
import re
import runpy
import shlex
import shutil
import sys
import sysconfig
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import jobs
import total
from children import ending_together, succeeds
from planning import Command, Machine, Plan
from surroundings import isolated

# With more ranks than cores, a waiting rank must yield its core. Benchmarks must not have these.
YIELDING = {
    "MPIR_CVAR_POLLS_BEFORE_YIELD": "1",
    "MPIR_CVAR_ENABLE_HEAVY_YIELD": "1",
    "OMPI_MCA_mpi_yield_when_idle": "1",
}


def this_machine() -> Machine:
    free_bytes = runpy.run_path("csrc/free_memory.py")["free_bytes"]
    return Machine(len(os.sched_getaffinity(0)), free_bytes())


@functools.cache  # what has failed is not tried again for each job
def install(need: str) -> bool:
    """Let make create a target. It keeps the variables of the make above, but not its -j."""
    flags = re.sub(r" ?(-j\d*|--jobserver-\S+)(?= |$)", "", os.environ.get("MAKEFLAGS", ""))
    # Under make -j several runners start at once, whose pips would write to the same files.
    with Path(os.environ.get("VENV", jobs.DEFAULTS["VENV"]), ".installing").open("w") as lock:
        with contextlib.suppress(OSError):  # some cluster file systems have no locks
            fcntl.flock(lock, fcntl.LOCK_EX)
        return succeeds(["make", "-s", "-o", "build", need], os.environ | {"MAKEFLAGS": flags})


def compile_yield(folder: Path) -> str:
    """Return the library of sleeping_yield.c, which all users may read; empty after a failure."""
    folder.chmod(0o755)
    library = folder / "yield.so"
    compiler = os.environ.get("CXX") or sysconfig.get_config_var("CXX") or "c++"
    source = ["-shared", "-fPIC", "-xc", "tests/sleeping_yield.c", "-o", str(library)]
    is_built = library.exists() or succeeds([*shlex.split(compiler), *source], os.environ)
    return str(library) if is_built else ""


def has_ended(command: Command) -> bool:
    """Return whether pytest has come to its end on all ranks. Status 0 does not prove that."""
    ended = len([*command.outcomes.glob("*.ended")])
    if ended != command.processes:
        print(f"FAILED: {ended} of {command.processes} pytest process(es) ended", flush=True)
    return ended == command.processes


def run(command: Command, folder: Path) -> bool:
    """Return whether a command has passed."""
    if not all(map(install, sorted(command.needs))):
        return False
    environment = isolated(os.environ) | YIELDING | command.variables
    if command.is_crowded:
        if not (library := compile_yield(folder)):
            return False
        environment["LD_PRELOAD"] = library
    print("==", command.heading, flush=True)
    return succeeds(command.words, environment, command.folder) and has_ended(command)


def run_target(target: str, folder: Path) -> bool:
    """Return whether all jobs of a target have passed."""
    plan = Plan(target, os.environ, this_machine())
    remarks = []
    if target in jobs.TORCH_IS_OPTIONAL and not install(f"{plan.variables['VENV']}/.torch"):
        print("running the tests that need no PyTorch", flush=True)
        remarks.append("PyTorch could not be installed, so its tests have not run")
        plan = Plan(target, os.environ | {"WITHOUT_TORCH": "1"}, plan.machine)
    shutil.rmtree(plan.outcomes, ignore_errors=True)
    results = [run(command, folder) for command in plan.commands()]
    has_failed = not all(results) or bool(remarks and plan.variables["STRICT"])
    return total.main(plan.outcomes, int(has_failed), *remarks) == 0


def show(targets: list[str]) -> None:
    """Print the commands of targets, or else those of the gate as .ci/run starts it."""
    given = os.environ | ({} if targets else {"JOINED": "1", "STRICT": "1"})
    print("export", *map("=".join, YIELDING.items()))
    for target in targets or jobs.GATE:
        for command in Plan(target, given, this_machine()).commands():
            variables = [f"{name}={shlex.quote(text)}" for name, text in command.variables.items()]
            line = " ".join([*variables, shlex.join(command.words)])
            preload = "; preloads tests/sleeping_yield.c" if command.is_crowded else ""
            print(f"# {target}: {command.heading}{preload}")
            print(f"(cd {command.folder} && {line})" if command.folder else line)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("targets", nargs="*", metavar="TARGET")
    parser.add_argument("--list", action="store_true", help="print the commands, and run nothing")
    given = parser.parse_args()
    if unknown := [target for target in given.targets if target not in jobs.JOBS]:
        parser.error(f"{unknown[0]} has no test jobs; use one of {', '.join(jobs.JOBS)}")
    if given.list:
        show(given.targets)
        return 0
    if not given.targets:
        parser.error("name a target, or pass --list")
    # Not in the checkout, whose path may be closed to the user of a test's jobs.
    with ending_together(), tempfile.TemporaryDirectory() as folder:
        results = [run_target(target, Path(folder)) for target in given.targets]
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main())
