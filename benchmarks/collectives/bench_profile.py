"""The savings that ``--profile`` predicts for examples/deconvolution.py, beside measured ones.

    sudo python benchmarks/collectives/bench_profile.py

The example runs on two ranks: under plain mpi4py, under the command, and with ``--rtol 1e-4``. A
run is timed as the profile does it, from the program's first line to its last. The fast link is
MPICH's shared memory between two ranks that count as two nodes.
"""

import os
import re
import statistics
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from harness.launching import run_ranks
from harness.results import ROOT, Result, options_parser, write

LINKS = {"1 Gbit/s": (1e9, 0.0), "10 Gbit/s": (1e10, 0.0), "fast": None}
RUNS = {"1 Gbit/s": 3, "10 Gbit/s": 15, "fast": 15}  # those that the processor limits vary widely
ACCEL = "paropt_hpc.accel"
PROGRAM = """
import runpy, sys, time
log, script, began = sys.argv.pop(), sys.argv.pop(), time.perf_counter()
if runpy.run_path(script)["comm"].rank == 0:
    sys.stderr = open(log, "w")
    print(time.perf_counter() - began, file=sys.stderr)
"""


def output(link: str, *start: str) -> str:
    """Return the seconds of a run, followed by its profile if it has one."""
    with tempfile.TemporaryDirectory() as folder:
        log, example = Path(folder, "log"), ROOT / "examples" / "deconvolution.py"
        nodes = [] if LINKS[link] else ["env", "MPIR_CVAR_NUM_CLIQUES=2"]
        command = [*nodes, sys.executable, "-m", *start, "-c", PROGRAM, str(example), str(log)]
        run_ranks(command, 2, LINKS[link])
        return log.read_text()


def saving(profile: str, sentence: str) -> float:
    """Return the share that a sentence of the verdict promises, which is negative for a loss."""
    ((verb, percent),) = re.findall(rf"{sentence} (\w+) .*?(\d+)%", profile)
    return int(percent) / (100 if verb.startswith("save") else -100)


def measure(link: str) -> Result:
    """Return each run's predictions, and the savings between the median times."""
    starts = ["mpi4py"], [ACCEL], [ACCEL, "--rtol", "1e-4"], [ACCEL, "--profile"]
    turns = [[output(link, *start) for start in starts] for _ in range(RUNS[link])]
    *times, profiles = zip(*turns, strict=True)
    plain, exact, rounded = (statistics.median(map(float, one)) for one in times)
    return {
        "link": link,
        "command_predicted": [saving(one, "the command has") for one in profiles],
        "command_measured": 1 - exact / plain,
        "rtol_predicted": [saving(one, "exact sums may") for one in profiles],
        "rtol_measured": 1 - rounded / exact,
    }


def main() -> None:
    """Measure on each link."""
    parser = options_parser(__doc__)
    parser.add_argument("--links", nargs="+", choices=LINKS, default=list(LINKS))
    options = parser.parse_args()
    os.environ["PAROPT_SKIP_ZEROS"] = "1"  # as users run it
    rows = [measure(link) for link in options.links]
    print(*rows, sep="\n")
    write(options.json, {"subject": "profile", "rows": rows}, 2)


if __name__ == "__main__":
    main()
