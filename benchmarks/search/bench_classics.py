"""Annealing, the genetic algorithm and particle swarm beside SciPy, simanneal and pymoo.

    python benchmarks/search/bench_classics.py --baselines PYTHON --json FILE

PYTHON is the interpreter of an environment with the baselines (`make bench-search`). The objective
counts its calls, and the result of a run is its best value within the budget. Nothing is timed.

Our algorithms run through `minimize` with their defaults. The number of annealing chains was chosen
on these kinds of problems, except Ackley and eil101, with other seeds.
"""

import random
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from importlib.metadata import version
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from bench_bbob import import_from
from harness.results import options_parser, write

from paropt_hpc import minimize
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.metaheuristics import Permutation, Space
from paropt_hpc.metaheuristics.objectives.functions import function
from paropt_hpc.metaheuristics.objectives.tsplib import read_tsplib

FUNCTIONS = {"sphere": 5.12, "rastrigin": 5.12, "rosenbrock": 5.12, "ackley": 32.768}  # half widths
TOURS = {"berlin52": 7542, "eil101": 629}  # optimal lengths
VARIABLES = 10


@dataclass
class Task:
    """An objective of rows that keeps its best value within a budget."""

    values: Callable[[np.ndarray], np.ndarray]
    size: int
    budget: int
    #: of each variable; None for a tour
    bounds: tuple[float, float] | None = None
    calls: int = 0
    best: float = np.inf

    def __call__(self, x: np.ndarray) -> np.ndarray:
        """Return the values of one row or several."""
        values = self.values(np.array(x, np.float64, order="C", ndmin=2))
        self.best = float(values[: max(0, self.budget - self.calls)].min(initial=self.best))
        self.calls += len(values)
        return values


def ours(method: str, task: Task, seed: int) -> None:
    """Run one of our algorithms."""
    space = [task.bounds] * task.size if task.bounds else Space(Permutation(task.size))
    keys = {"vectorized": True, "comm": SerialCommunicator()}
    minimize(lambda x: task(x.T), space, None, task.budget, method, seed, **keys)


def scipy_annealing(task: Task, seed: int, **keys: bool) -> None:
    """Run `dual_annealing`, which by default alternates with L-BFGS-B."""
    from scipy.optimize import dual_annealing

    bounds = [task.bounds] * task.size
    dual_annealing(lambda x: task(x)[0], bounds, maxfun=task.budget, rng=seed, **keys)


def simanneal(task: Task, seed: int, *, scaled: bool = False) -> None:
    """Run simanneal with 2-opt moves, at its default temperatures or ones `scaled` to the map."""
    from simanneal import Annealer

    class Salesman(Annealer):
        copy_strategy, steps, updates = "method", task.budget - 1, 0

        def move(self) -> None:
            a, b = sorted(random.sample(range(task.size), 2))
            self.state[a : b + 1] = self.state[a : b + 1][::-1]

        def energy(self) -> float:
            return task(self.state)[0]

    random.seed(seed)
    salesman = Salesman(np.random.default_rng(seed).permutation(task.size))
    if scaled:
        edge = salesman.energy() / task.size
        salesman.Tmax, salesman.Tmin = edge / 5, edge / 200
    salesman.anneal()


def pymoo(method: str, task: Task, seed: int) -> None:
    """Run pymoo's GA or PSO; for tours with order crossover and inversion."""
    from pymoo import optimize
    from pymoo.algorithms.soo.nonconvex import ga, pso
    from pymoo.core.problem import Problem
    from pymoo.operators.crossover.ox import OrderCrossover
    from pymoo.operators.mutation.inversion import InversionMutation
    from pymoo.operators.sampling.rnd import PermutationRandomSampling

    class Wrapped(Problem):
        def _evaluate(self, x: np.ndarray, out: dict, *_: object, **__: object) -> None:
            out["F"] = task(x)

    low, high = task.bounds or (0, task.size - 1)
    operators = {
        "sampling": PermutationRandomSampling(),
        "crossover": OrderCrossover(),
        "mutation": InversionMutation(),
    }
    algorithm = {"ga": ga.GA, "pso": pso.PSO}[method](**({} if task.bounds else operators))
    problem = Wrapped(n_var=task.size, xl=low, xu=high)
    optimize.minimize(problem, algorithm, ("n_eval", task.budget), seed=seed)


#: family, name, the solver, and its problems; ours come first
SOLVERS = [
    ("sa", "paropt", partial(ours, "sa"), FUNCTIONS | TOURS),
    ("sa", "SciPy's `dual_annealing`", scipy_annealing, FUNCTIONS),
    (
        "sa",
        "the same without local search",
        partial(scipy_annealing, no_local_search=True),
        FUNCTIONS,
    ),
    ("sa", "simanneal", simanneal, TOURS),
    ("sa", "simanneal, temperatures scaled to the map", partial(simanneal, scaled=True), TOURS),
    ("ga", "paropt", partial(ours, "ga"), FUNCTIONS | TOURS),
    ("ga", "pymoo's GA", partial(pymoo, "ga"), FUNCTIONS | TOURS),
    ("pso", "paropt", partial(ours, "pso"), FUNCTIONS),
    ("pso", "pymoo's PSO", partial(pymoo, "pso"), FUNCTIONS),
]


def task_of(name: str) -> Task:
    """Return a problem; the optimum of a function is not at the center of its bounds."""
    if name in FUNCTIONS:
        bounds = -1.25 * FUNCTIONS[name], 0.75 * FUNCTIONS[name]
        return Task(function(name), VARIABLES, 10_000, bounds)
    tour = read_tsplib(Path(__file__).with_name("tsplib") / f"{name}.tsp")
    return Task(tour, tour.space.dimension, 20_000)


def main() -> None:
    """Run each solver on its problems, and print the medians."""
    parser = options_parser(__doc__)
    parser.add_argument("--baselines", help="interpreter of the environment with the baselines")
    parser.add_argument("--seeds", type=int, nargs="+", default=[11, 12, 13, 14, 15])
    options, rows = parser.parse_args(), []
    if options.baselines:
        import_from(options.baselines)
    for family, solver, solve, problems in SOLVERS:
        for name in problems:
            tasks = [task_of(name) for _ in options.seeds]
            for task, seed in zip(tasks, options.seeds, strict=True):
                solve(task, seed)
            best, calls = [one.best for one in tasks], [one.calls for one in tasks]
            case = {"family": family, "solver": solver, "problem": name, "budget": tasks[0].budget}
            rows.append(case | {"best": best, "calls": calls})
            print(f"{family}, {solver}, {name}: {np.median(best):.4g}", flush=True)
    versions = {name: version(name) for name in ("scipy", "simanneal", "pymoo")}
    about = {"seeds": options.seeds, "variables": VARIABLES, "optima": TOURS, "versions": versions}
    write(options.json, about | {"rows": rows})


if __name__ == "__main__":
    main()
