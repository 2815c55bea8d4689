"""Check and time everything on one GPU, as `make test-gpu` does; see tests/cuda/README.md.

    python tests/cuda/runtime python tests/gpu/runner [PART or CHECK]...

A check that fails does not stop the others. Without a GPU, this is a rehearsal in software.
"""

import argparse
import os
import resource
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
sys.path[1:1] = [str(ROOT / folder) for folder in ("tests/runner", "tests", "benchmarks")]

import checks as table  # noqa: E402
from children import ending_together  # noqa: E402
from report import Report, about_the_machine, has_a_real_result  # noqa: E402
from scheduling import Check, side_by_side  # noqa: E402
from surroundings import isolated  # noqa: E402

STORED = ROOT / "benchmarks/results"
LIMIT, REHEARSAL_LIMIT = 190, 3600  # seconds for all checks but the timings
ON_THE_LOOPBACK = {
    "HYDRA_IFACE": "lo",
    "MPIR_CVAR_CH4_NETMOD": "ofi",
    "FI_PROVIDER": "tcp",
    "FI_TCP_IFACE": "lo",
    "GLOO_SOCKET_IFNAME": "lo",
    "NCCL_SOCKET_IFNAME": "lo",
    "NCCL_IB_DISABLE": "1",
    "NCCL_RAS_ENABLE": "0",  # all jobs would ask for the same port
    "HF_HUB_OFFLINE": "1",
}
# Not for the timings: a waiting rank leaves its core to the others.
SHARING = {"MPIR_CVAR_POLLS_BEFORE_YIELD": "1", "MPIR_CVAR_ENABLE_HEAVY_YIELD": "1"}


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("names", nargs="*", metavar="PART or CHECK")
    parser.add_argument("--list", action="store_true", help="print the checks, and run nothing")
    parser.add_argument("--results", type=Path, help="the folder for gpu.json and gpu.log")
    parser.add_argument("--limit", type=float, help=f"seconds before the timings ({LIMIT})")
    parser.add_argument("--cores", type=int, default=len(os.sched_getaffinity(0)))
    return parser.parse_args()


def result_path(results: Path | None, work: Path, *, is_whole: bool, is_rehearsal: bool) -> Path:
    """Return the JSON file. By default, only a whole run on a real GPU replaces the stored one."""
    path = (results or (STORED if is_whole and not is_rehearsal else work)) / "gpu.json"
    if is_rehearsal and (path.parent.resolve() == STORED or has_a_real_result(path)):
        sys.exit(f"a rehearsal must not write {path}, which is for a real GPU; use another RESULTS")
    return path


def run(checks: Sequence[Check], report: Report, work: Path, cores: int, limit: float) -> int:
    """Run the checks side by side, and then each timing alone; return the exit status."""
    environment = isolated(os.environ) | ON_THE_LOOPBACK | {"PYTHONUNBUFFERED": "1"}
    possible = [one for one in checks if not one.lacks]
    possible = [one._replace(deadline=one.deadline * max(1, limit / LIMIT)) for one in possible]
    stages = [([one for one in possible if one.kind != "timing"], limit, SHARING)]
    stages += [([one], one.deadline, {}) for one in possible if one.kind == "timing"]
    for stage, seconds, variables in stages:
        with ending_together():  # so that no process of one stage disturbs the next
            for ended in side_by_side(stage, cores, seconds, work, environment | variables):
                report.add(ended)
    print(report.summary())
    return int(not report.has_passed())


def main() -> int:
    given, is_rehearsal = arguments(), table.is_rehearsal()
    checks = table.selected(table.everything(), given.names)
    if given.list:
        print(*(f"{one.part:10} {one.name}" for one in checks), sep="\n")
        return 0
    if "GPU_TEST_PACKAGES" not in os.environ:
        sys.exit("start this by `make test-gpu`, or below `python tests/cuda/runtime`")
    work = ROOT / "build" / ("gpu-rehearsal" if is_rehearsal else "gpu")
    path = result_path(given.results, work, is_whole=not given.names, is_rehearsal=is_rehearsal)
    shutil.rmtree(work, ignore_errors=True)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # a late check is aborted
    about = about_the_machine([1, 2, 3, 4]) | {"rehearsal": is_rehearsal, "parts": given.names}
    report = Report(checks, about, path, (given.results or work) / "gpu.log")
    limit = given.limit or (REHEARSAL_LIMIT if is_rehearsal else LIMIT)
    return run(checks, report, work, given.cores, limit)


if __name__ == "__main__":
    sys.exit(main())
