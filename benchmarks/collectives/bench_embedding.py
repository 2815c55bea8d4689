"""The two commands in the docstring of examples/embedding.py.

    python benchmarks/collectives/bench_embedding.py

Both commands run under ``paropt_hpc.accel`` on an emulated link of 1 Gbit/s, one with the skipping
of zeros and one without. They take turns, and the run with the median time is stored.
"""

import os
import re
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from harness.launching import run_ranks
from harness.results import ROOT, Result, options_parser, write

EXAMPLE = str(ROOT / "examples" / "embedding.py")
ACCEL = sys.executable, "-m", "paropt_hpc.accel"
LINK = 1e9, 0.0
COMMANDS = {
    "skipping": [*ACCEL, EXAMPLE],
    "dense": ["env", "PAROPT_SKIP_ZEROS=0", *ACCEL, EXAMPLE],
}


def printed(command: list[str], *, emulated: bool) -> str:
    """Return all that a command prints on two ranks."""
    with tempfile.NamedTemporaryFile("r") as log:
        logged = ["sh", "-c", '"$@" >> "$0" 2>&1', log.name, *command]
        try:
            run_ranks(logged, 2, LINK, emulated=emulated)
        finally:
            print(text := log.read(), end="", flush=True)
    return text


def median_runs(commands: dict[str, list[str]], runs: int, *, emulated: bool) -> dict[str, Result]:
    """Run commands of the example in turns; return each one's run of the median time."""
    found: dict[str, list[Result]] = {name: [] for name in commands}
    for _ in range(runs):
        for name, command in commands.items():
            text = printed(command, emulated=emulated)
            ((line, checksum, seconds),) = re.findall(r"(.* checksum (\d+), in (\S+) s)", text)
            found[name].append({"line": line, "checksum": int(checksum), "seconds": float(seconds)})
    checksums = {run["checksum"] for each in found.values() for run in each}
    assert len(checksums) == 1, "the checksums differ"
    return {
        name: sorted(each, key=lambda run: run["seconds"])[runs // 2]
        for name, each in found.items()
    }


def main() -> None:
    """Measure the commands."""
    parser = options_parser(__doc__)
    parser.add_argument("--runs", type=int, default=3, help="of each command")
    options = parser.parse_args()
    os.environ["PAROPT_SKIP_ZEROS"] = "1"  # as users run it
    result = {"subject": "embedding"} | median_runs(COMMANDS, options.runs, emulated=True)
    write(options.json, result, 2)


if __name__ == "__main__":
    main()
