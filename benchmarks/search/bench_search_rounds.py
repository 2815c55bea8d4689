"""The rounds to half of BBOB's targets with `parallel`, beside the CMA-ES of pycma and pagmo.

    python benchmarks/search/bench_search_rounds.py --baselines PYTHON --json FILE

PYTHON and the targets are those of bench_bbob.py. Nothing is timed: a *round* is one evaluation on
each simulated rank. Our search runs with its defaults, which were tuned on instances 1 and 2. A
baseline tries all of its `SETTINGS` on each instance. It has a member for each rank, and doubles
them at each restart. A setting that falls behind an earlier one is stopped, and stored as null.
"""

import itertools
import math
import sys
from collections.abc import Callable
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from harness.results import Result, Runs, runs_parser
from search import simulated_clock as clock
from search.bench_bbob import TARGETS, import_from
from search.bench_search_clock import tasks_of
from search.simulated_clock import BOUND, VARIABLES, Generations, Task

RANKS = (16, 128)
INSTANCES = (6, 7, 8)
#: `sigma` is a share of the range; the first setting of each is the usual one for BBOB
SETTINGS: dict[str, list[dict[str, Any]]] = {
    "pycma": [
        {"sigma": 0.2},
        {"sigma": 0.2, "CMA_diagonal_decoding": 1},
        {"sigma": 0.1, "CMA_diagonal_decoding": 1},
        {"sigma": 0.2, "CMA_diagonal_decoding": 1, "CMA_mirrors": True},
    ],
    "pagmo": [
        {"sigma": sigma, "force_bounds": is_bounded}
        for sigma in (0.2, 0.1, 0.5)
        for is_bounded in (False, True)
    ],
}
_SHARE = 0.5  # of the targets
_MAX_ROUNDS = 2000
_FLAT = 1e-11  # pycma's tolerance; pagmo's own would restart before the last targets


def pycma(task: Task, ranks: int, sigma: float, **options: Any) -> Generations:
    """Run pycma without bounds."""
    import cma

    rng = np.random.default_rng(task.seed)
    best = math.inf
    for restart in itertools.count():
        start = 0.8 * rng.uniform(-BOUND, BOUND, VARIABLES)
        options |= {"verbose": -9, "seed": 100 * task.seed + restart, "popsize": ranks << restart}
        strategy = cma.CMAEvolutionStrategy(start, 2 * BOUND * sigma, dict(options))
        while not strategy.stop():
            points = strategy.ask()
            values = task.function(np.array(points))
            strategy.tell(points, values.tolist())
            best = min(best, values.min())
            yield np.array(points)[:, 0], best


def pagmo(task: Task, ranks: int, sigma: float, **options: Any) -> Generations:
    """Run pagmo's CMA-ES, one generation in each call."""
    import pygmo

    unreported: list[float] = []

    class Problem:
        def fitness(self, x: np.ndarray) -> list[float]:
            unreported.append(task.function(x))
            return unreported[-1:]

        def get_bounds(self) -> np.ndarray:
            return np.outer([-BOUND, BOUND], np.ones(VARIABLES))

    options |= {"gen": 1, "memory": True, "sigma0": sigma, "ftol": _FLAT, "xtol": _FLAT}
    best = math.inf
    for restart in itertools.count():
        seed = 100 * task.seed + restart
        members = pygmo.population(Problem(), ranks << restart, seed=seed)
        algorithm = pygmo.algorithm(pygmo.cmaes(seed=seed, **options))
        while unreported:  # once it has converged, it evaluates nothing
            best = min(best, *unreported)
            unreported.clear()
            yield members.get_x()[:, 0], best
            members = algorithm.evolve(members)


#: the function that runs each solver, and its distribution
SOLVERS: dict[str, tuple[Callable[..., Generations], str]] = {
    "ours": (clock.generations, "paropt-hpc"),
    "pycma": (pycma, "cma"),
    "pagmo": (pagmo, "pygmo"),
}


def measure(solver: str, ranks: int, instance: int) -> Result:
    """Return the rounds of each setting of a solver, and the fewest of them."""
    solve, distribution = SOLVERS[solver]
    tried = []
    fewest = None
    for setting in SETTINGS.get(solver, [{}]):
        courses = [
            clock.waiting(task, solve(task, ranks, **setting), ranks)
            for task in tasks_of(instance, clock.CONSTANT)
        ]
        rounds = clock.time_to(courses, TARGETS.tolist(), _SHARE, fewest or _MAX_ROUNDS)
        tried.append(setting | {"rounds": rounds})
        fewest = min(filter(None, (fewest, rounds)), default=None)
    return {"rounds": fewest, "settings": tried, "version": version(distribution)}


def main() -> None:
    """Measure and print the cases that the file lacks."""
    parser = runs_parser(__doc__)
    parser.add_argument("--baselines", help="interpreter of the environment with the baselines")
    parser.add_argument("--solvers", nargs="+", choices=SOLVERS, default=list(SOLVERS))
    options = parser.parse_args()
    if options.baselines:
        import_from(options.baselines)
    runs = Runs(options.json, again=options.again)
    for instance, ranks, solver in itertools.product(INSTANCES, RANKS, options.solvers):
        case = {"solver": solver, "parallel": ranks, "instance": instance}
        runs.get(case, 1, partial(measure, solver, ranks, instance))


if __name__ == "__main__":
    main()
