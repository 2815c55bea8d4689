"""Measure shared annealing on three permutation problems that it was not tuned on.

    python benchmarks/search/bench_annealing.py PART --json FILE

quality  The default beside `ga` at equal evaluations, and beside `sa` at equal rounds, in each of
         which every simulated rank evaluates one point. No clock is involved.
move     A move in Numba beside SciPy's quadratic_assignment, restarted for the same CPU time.
ranks    One of the simulated searches on real ranks, whose evaluations sleep.
"""

import argparse
import json
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from harness.launching import run_ranks
from harness.results import Result, options_parser, write
from search.discrete_problems import DISTANCES, FLOWS, PROBLEMS, tour_length

from paropt_hpc import minimize
from paropt_hpc.comm import world
from paropt_hpc.metaheuristics import Permutation

SEEDS = range(100, 110)
BUDGETS, ROUNDS, WIDTHS = (1000, 20_000), 300, (16, 128)
WALKS = 4000


def excess(problem: str, value: float) -> float:
    """Return by which share a value exceeds the best known one."""
    return float(value / PROBLEMS[problem][2] - 1)


def solve(problem: str, seed: int, **settings: Any) -> float:
    """Return the excess of one search."""
    cost, size, _ = PROBLEMS[problem]
    found = minimize(cost, Permutation(size), seed=seed, vectorized=True, **settings)
    return excess(problem, found.fun)


def in_rounds(method: str, ranks: int) -> dict[str, Any]:
    """Return the arguments of a search with one point per rank and round."""
    return {"method": method, "maxiter": ROUNDS, "options": {"population": ranks}}


def quality() -> Result:
    """Run each case on all problems and seeds."""
    cases = [{"method": name, "evaluations": n} for n in BUDGETS for name in ("ga", "auto")]
    cases += [in_rounds("sa", WIDTHS[-1]), *(in_rounds("shared-sa", n) for n in WIDTHS)]
    rows = [
        case
        | {"excess": {name: [solve(name, seed, **case) for seed in SEEDS] for name in PROBLEMS}}
        for case in cases
    ]
    return {"seeds": [*SEEDS], "rows": rows}


def swap(x: np.ndarray, rng: np.random.Generator) -> float:
    """Exchange two facilities, and return the change of the cost; the matrices are symmetric."""
    i, j = int(rng.random() * len(x)), int(rng.random() * len(x))
    a, b = x[i], x[j]
    change = 2 * DISTANCES[i, j] * FLOWS[a, b]
    for k in range(len(x)):
        change += (DISTANCES[i, k] - DISTANCES[j, k]) * (FLOWS[b, x[k]] - FLOWS[a, x[k]])
    x[i], x[j] = b, a
    return 2 * change


def own_move() -> Result:
    """Alternate between our search and as many starts of SciPy's as take the same time."""
    import numba
    from scipy.optimize import quadratic_assignment

    # By the clock of the process, idle threads of BLAS would use up SciPy's time.
    options, rows, began = {"move": numba.njit(swap)}, [], time.thread_time()
    solve("tho40", 0, evaluations=16, options=options)
    compile_s = time.thread_time() - began
    for seed in SEEDS:
        began = time.thread_time()
        ours = solve("tho40", seed, evaluations=WALKS, options=options)
        seconds, values = time.thread_time() - began, []
        start = {"P0": "randomized", "rng": np.random.default_rng(seed)}
        while time.thread_time() < began + 2 * seconds:
            values.append(quadratic_assignment(DISTANCES, FLOWS, options=start).fun)
        theirs = excess("tho40", min(values))
        rows.append({"seconds": seconds, "ours": ours, "scipy": theirs, "starts": len(values)})
    return {"seeds": [*SEEDS], "compile_s": compile_s, "rows": rows}


def sleeping_search(path: Path, sleep_s: float) -> None:
    """Write time and result of a search on this job's ranks; collective."""

    def slow_length(tour: np.ndarray) -> float:
        time.sleep(sleep_s)
        return float(tour_length(tour))

    with world() as comm:
        comm.barrier()
        began, settings = time.perf_counter(), in_rounds("shared-sa", WIDTHS[-1])
        found = minimize(slow_length, Permutation(100), seed=SEEDS[0], comm=comm, **settings)
        row = {"seconds": time.perf_counter() - began, "excess": excess("kroA100", found.fun)}
        if comm.rank == 0:
            path.write_text(json.dumps(row | {"evaluations": found.nfev, "rounds": found.nit}))


def real_ranks(ranks: int, sleep_s: float) -> Result:
    """Start a job, which must find what the simulation finds."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "row.json")
        arguments = "ranks", f"--job={path}", f"--sleep={sleep_s}"
        run_ranks([sys.executable, "-m", "mpi4py", __file__, *arguments], ranks)
        row = json.loads(path.read_text())
    if row["excess"] != solve("kroA100", SEEDS[0], **in_rounds("shared-sa", WIDTHS[-1])):
        sys.exit("the ranks have found another tour than the simulation")
    return row | {"ranks": ranks, "points": WIDTHS[-1], "sleep_s": sleep_s}


def main() -> None:
    """Run one part."""
    parser = options_parser(__doc__)
    parser.add_argument("part", choices=["quality", "move", "ranks"])
    parser.add_argument("--ranks", type=int, default=32, help="real ranks")
    parser.add_argument("--sleep", type=float, default=0.05, help="seconds of an evaluation")
    parser.add_argument("--job", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.job:
        sleeping_search(options.job, options.sleep)
        return
    if options.part == "ranks":
        result = real_ranks(options.ranks, options.sleep)
    else:
        result = quality() if options.part == "quality" else own_move()
    print(*result.get("rows", [result]), sep="\n")
    write(options.json, result, result.get("ranks"))


if __name__ == "__main__":
    main()
