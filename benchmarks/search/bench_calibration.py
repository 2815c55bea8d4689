"""Evaluations that least squares needs for the misfit of the default without residuals.

    python benchmarks/search/bench_calibration.py --json FILE

The problems are the diode and the cantilever of ``examples``; they need ngspice and CalculiX. The
baseline is the algorithm that ``auto`` takes for a plain number, at a small and at a large budget.
Both minimise the same misfit. A misfit counts as reached within 1 %, and the baseline is charged
only up to its first evaluation that is so near to its own best. No times are measured, so the
machine may be busy.
"""

import contextlib
import sys
import tempfile
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

from harness.results import options_parser, write

from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.metaheuristics import read_evaluations
from paropt_hpc.metaheuristics.minimise import minimise
from paropt_hpc.metaheuristics.settings.config import load_search

EXAMPLES = Path(__file__).parents[2] / "examples"
NEAR = 1.01


def misfits(problem: str, *assignments: str) -> tuple[str, list[float]]:
    """Return the algorithm of a search, and its misfits in the order of their numbers."""
    with contextlib.chdir(EXAMPLES / problem), tempfile.TemporaryDirectory() as folder:
        config = load_search(Path(f"{problem}.toml"), [*assignments, f"run.dir={folder}"])
        minimise(config, SerialCommunicator())
        records = sorted(read_evaluations(Path(folder))[1], key=lambda one: one.number)
    return str(config.algorithm.name), [(*one.values, float("inf"))[0] for one in records]


def needed(values: list[float], misfit: float) -> int | None:
    """Return how many evaluations come near a misfit; None if all stay above it."""
    return next((i for i, value in enumerate(values, 1) if value <= NEAR * misfit), None)


def compare(problem: str, seed: int, budgets: list[int]) -> list[dict[str, Any]]:
    """Return a row for each budget of the baseline."""
    _, ours = misfits(problem, f"run.seed={seed}")
    rows = []
    for budget in budgets:
        keys = f"run.seed={seed}", f"budget.evaluations={budget}", "algorithm.refine=false"
        name, theirs = misfits(problem, *keys)
        rows.append({
            "problem": problem, "seed": seed, "baseline": name, "budget": budget,
            "baseline_misfit": min(theirs), "baseline_needs": needed(theirs, min(theirs)),
            "needs": needed(ours, min(theirs)), "misfit": min(ours), "evaluations": len(ours),
        })  # fmt: skip
        print(rows[-1], flush=True)
    return rows


def main() -> None:
    """Run all comparisons, and write them."""
    parser = options_parser(__doc__)
    parser.add_argument("--problems", nargs="+", default=["diode", "cantilever"])
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--budgets", type=int, nargs="+", default=[200, 1000])
    options = parser.parse_args()
    cases = [(problem, seed) for problem in options.problems for seed in range(options.seeds)]
    write(
        options.json, {"rows": [row for case in cases for row in compare(*case, options.budgets)]}
    )


if __name__ == "__main__":
    main()
