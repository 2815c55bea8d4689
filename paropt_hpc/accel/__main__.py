"""Run an mpi4py program as python -m mpi4py does, with faster sums of long arrays."""

import argparse
import atexit
import math
import sys

import mpi4py.run

from paropt_hpc.accel.call_sites import Location, RoundedSites
from paropt_hpc.accel.comm_world import replace_world_on_import
from paropt_hpc.accel.notices import look_at_world, report_if_alone
from paropt_hpc.accel.profile import Profile, Reporter

_WITH_VALUE = ("--rtol", "--only", "-rc", "--rc")


def _tolerance(text: str) -> float:
    """Check as `checked_rtol` does, whose module imports NumPy."""
    try:
        rtol = float(text)
    except ValueError:
        rtol = math.nan
    if not 0 <= rtol < 1:
        raise argparse.ArgumentTypeError(f"must be a number in [0, 1), such as 1e-4, got {text!r}")
    return rtol


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m paropt_hpc.accel",
        usage="%(prog)s [options] (SCRIPT | -m MODULE | -c CODE | -) [ARGUMENT ...]",
        description=__doc__,
        allow_abbrev=False,
    )
    parser.add_argument(
        "--profile",
        action="store_true",
        help="list the busiest calls of rank 0, and time its sums beside the library's",
    )
    parser.add_argument(
        "--rtol", type=_tolerance, help="round long sums between nodes within this tolerance"
    )
    parser.add_argument(
        "--only",
        type=Location,
        action="append",
        default=[],
        metavar="FILE[:LINE]",
        help="round only sums with such a frame on the stack of every rank; can be repeated",
    )
    parser.add_argument(
        "-rc", "--rc", action="append", default=[], metavar="KEY=VALUE", help="set mpi4py.rc"
    )
    return parser


def parse(words: list[str]) -> tuple[argparse.Namespace, list[str]]:
    """Return our options, and the program with its arguments, which may look like ours."""
    ours, program = [], words.copy()
    while program and program[0].startswith("-") and program[0] not in ("-m", "-c", "-"):
        word = program.pop(0)
        ours.append(f"{word}={program.pop(0)}" if word in _WITH_VALUE and program else word)
    parser = _parser()
    options = parser.parse_args(ours)
    if program in ([], ["-m"], ["-c"]):
        parser.error("the program is missing; name a script, -m MODULE or -c CODE")
    if options.only and options.rtol is None:
        parser.error("--only selects the sums to round; add a tolerance, such as --rtol 1e-4")
    return options, program


def main() -> None:
    """Run the program of the command line."""
    options, program = parse(sys.argv[1:])
    profile = Profile() if options.profile else None
    sites = RoundedSites(options.rtol, options.only) if options.rtol else None
    # These run in reverse order, after the program's own handlers and before an abort.
    atexit.register(report_if_alone if profile or options.rtol is not None else look_at_world)
    if profile:
        Reporter(profile).start()
    if sites:
        atexit.register(sites.report)
    replace_world_on_import(sites, profile)
    sys.argv[1:] = [f"--rc={setting}" for setting in options.rc] + program
    mpi4py.run.main()


if __name__ == "__main__":
    main()
