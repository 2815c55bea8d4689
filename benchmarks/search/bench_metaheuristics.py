"""Speed and quality of the metaheuristics, compared with baselines.

    python benchmarks/search/bench_metaheuristics.py --baselines PYTHON --json FILE
    python benchmarks/search/bench_metaheuristics.py --baselines PYTHON --quality 15 --json FILE
    python benchmarks/search/bench_metaheuristics.py --minimize --repeats 5 --json FILE

PYTHON is the interpreter of an environment that has the baselines (`make bench-search`). Every
candidate runs 500 generations of 100 points in 30 dimensions, 50,000 evaluations, on one core.
*Native* objectives are compiled on both sides, *batch* ones are NumPy functions of all points.
`--quality SEEDS` compares best values instead of times, as medians over so many seeds.
`--minimize` times that whole call on a cheap Python function beside SciPy's differential evolution,
and a generation for 1,024 ranks, which each of them computes.
"""

import json
import logging
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))


import numpy as np
from harness.results import write
from harness.timing import Bench, Row, Seconds, arguments
from harness.worker import Worker
from rich.console import Console
from rich.table import Table
from search.search_worker import BATCH, GENERATIONS, SIZE, D

from paropt_hpc import minimize
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.metaheuristics import function, make

# The kind of objective, our algorithms, and their baselines.
FAMILIES = {
    "pso": ("native", {"paropt pso": ("pso", {})}, ["pygmo pso native"]),
    "de": ("native", {"paropt de": ("de", {})}, ["pygmo de native", "pygmo sade native"]),
    "ga": ("native", {"paropt ga": ("ga", {})}, ["pygmo sga native"]),
    "cma-es": (
        "native",
        {"paropt cmaes": ("cmaes", {"population": SIZE})},
        ["pygmo cmaes native", "pycma cmaes batch"],
    ),
    "pso batch": (
        "batch",
        {"paropt pso": ("pso", {})},
        ["pyswarms pso batch", "pymoo pso batch"],
    ),
    "de batch": ("batch", {"paropt de": ("de", {})}, ["scipy de batch", "pymoo de batch"]),
}
# Our algorithms that `--quality` compares.
SET = {
    "paropt pso": ("pso", {}),
    "paropt de": ("de", {}),
    "paropt de, CR 0, 20 members": ("de", {"population": 20, "crossover": 0.0}),
    "paropt de, 40 members": ("de", {"population": 40}),
    "paropt lshade": ("lshade", {"budget": SIZE * GENERATIONS, "population": SIZE}),
    "paropt ga": ("ga", {}),
    "paropt cmaes": ("cmaes", {"population": SIZE}),
    "paropt cmaes, default population": ("cmaes", {}),
    "paropt ipop-cmaes": ("ipop-cmaes", {}),
    "paropt sa": ("sa", {"population": 10, "steps": SIZE * GENERATIONS // 10}),
}
# Variables and evaluations of `--minimize`.
CALLS = [(2, 2_000), (5, 10_000), (10, 3_000), (30, 10_000), (200, 6_000)]


def timed(name: str, options: dict[str, object], on: str, kind: str) -> Callable[[], object]:
    """Return a call that runs all generations."""
    objective = function(on)
    space = objective.space(D)
    called = objective if kind == "native" else BATCH[on]

    def run() -> None:
        left, seed = GENERATIONS, 1
        while left > 0:  # restart after convergence: as many evaluations as the baselines
            algorithm = make(name, space, seed=seed, **options)
            algorithm.advance(called, left)
            left, seed = left - algorithm.generation, seed + 1

    return run


def speed(bench: Bench, worker: Worker, families: list[str], functions: list[str]) -> None:
    """Time families on functions."""
    for family in families:
        kind, mine, baselines = FAMILIES[family]
        for on in functions:
            ours = {label: timed(*candidate, on, kind) for label, candidate in mine.items()}
            calls = {
                baseline: worker.call(f"{baseline} {on}")
                for baseline in baselines
                if f"{baseline} {on}" in worker.offers
            }
            moved = SIZE * GENERATIONS * D * 8
            rows = bench.case(f"{family}, {on}", ours, calls, moved=moved)
            compare_all(bench, f"{family}, {on}", rows)


def compare_all(bench: Bench, case: str, rows: dict[str, Row]) -> None:
    """Add the ratios to the other baselines, not only to the best one."""
    known = {ratio["best_baseline"] for ratio in bench.ratios if ratio["case"] == case}
    (mine,) = (row for row in rows.values() if not row.baseline)
    for baseline in rows.values():
        if baseline.baseline and baseline.candidate not in known:
            ratio = baseline.median_s / mine.median_s
            bench.ratios.append({"case": case, "ours": mine.candidate,
                                 "best_baseline": baseline.candidate, "ratio": ratio})  # fmt: skip
            print(f"  {mine.candidate}: {ratio:.2f} x {baseline.candidate}")


def quality(seeds: int, on: str) -> dict[str, float]:
    """Return the medians of our best values on a function."""
    objective, found = function(on), {}
    for label, (name, options) in SET.items():
        best = []
        for seed in range(seeds):
            algorithm = make(name, objective.space(D), seed=seed, **options)
            while algorithm.evaluations < SIZE * GENERATIONS and not algorithm.done:
                algorithm.advance(objective, 1)
            # By the same formula as the baselines' values.
            best.append(float(BATCH[on](algorithm.best_x[None])[0]))
        found[label] = statistics.median(best)
    return found


def compare_quality(seeds: int, functions: list[str], python: str, out: Path | None) -> None:
    """Print the medians of ours and of the baselines, and add them to the file."""
    script = Path(__file__).with_name("search_worker.py")
    result = {"subject": "metaheuristics_quality", "seeds": seeds, "ours": {}, "baselines": {}}
    if out and out.exists():
        result |= json.loads(out.read_text(encoding="utf-8"))
    for on in functions:
        command = [python, str(script), "--quality", str(seeds), on]
        printed = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        result["baselines"][on] = json.loads(printed)
        result["ours"][on] = quality(seeds, on)
        table = Table("", on, title=f"best value after 50,000 evaluations, median of {seeds} seeds")
        for side, mark in (("ours", ""), ("baselines", " (baseline)")):
            for name, value in sorted(result[side][on].items(), key=lambda item: item[1]):
                table.add_row(name + mark, f"{value:.3g}")
        Console().print(table)
    write(out, result, adds=True)


def per_call(search: Callable[..., object], d: int, **options: object) -> Seconds:
    """Return the time of a search for each call of its function, which may take all points."""
    calls = 0

    def f(x: np.ndarray) -> np.ndarray:
        nonlocal calls
        calls += 1
        return (x @ x if x.ndim == 1 else (x * x).sum(axis=0)) + 0.1 * np.sin(1e3 * x[0])

    begun = time.perf_counter()
    search(f, [(-5, 5)] * d, **options)
    return Seconds((time.perf_counter() - begun) / calls)


def overhead(bench: Bench) -> None:
    """Time `minimize` on one rank."""
    from scipy.optimize import differential_evolution

    logging.disable(logging.WARNING)  # that the budget cannot occupy all ranks

    ours = partial(per_call, partial(minimize, comm=SerialCommunicator()))
    theirs = partial(per_call, differential_evolution, polish=False, tol=0)
    for d, count in CALLS:
        bench.case(
            f"an evaluation, {d} variables, {count:,} in all",
            {"minimize": partial(ours, d, evaluations=count)},
            {"SciPy": partial(theirs, d, maxiter=count // (15 * d) - 1)},
            moved=8 * d,
        )
    generation = partial(ours, 10, evaluations=120_000, parallel=1024, vectorized=True)
    bench.extra["generation_s"] = statistics.median(bench.measure({"": generation})[""])
    print(
        f"a generation in 10 variables, parallel=1024: {1e3 * bench.extra['generation_s']:.2f} ms"
    )


def main() -> None:
    """Compare times, or best values with ``--quality``."""
    parser = arguments(__doc__.splitlines()[0])
    task = parser.add_mutually_exclusive_group(required=True)
    task.add_argument("--baselines", help="interpreter of the environment with baselines")
    task.add_argument("--minimize", action="store_true", help="time minimize beside SciPy")
    parser.add_argument("--quality", type=int, metavar="SEEDS", help="compare best values")
    parser.add_argument("--families", nargs="+", choices=[*FAMILIES], default=[*FAMILIES])
    parser.add_argument("--functions", nargs="+", choices=[*BATCH], default=[*BATCH])
    options = parser.parse_args()
    if options.minimize:
        overhead(bench := Bench("minimize", repeats=options.repeats))
        bench.finish(options)
        return
    if options.quality:
        compare_quality(options.quality, options.functions, options.baselines, options.json)
        return
    bench = Bench("metaheuristics", repeats=options.repeats)
    script = Path(__file__).with_name("search_worker.py")
    worker = Worker(script, python=options.baselines, environment={"OMP_NUM_THREADS": "1"})
    speed(bench, worker, options.families, options.functions)
    worker.close()
    bench.finish(options)


if __name__ == "__main__":
    main()
