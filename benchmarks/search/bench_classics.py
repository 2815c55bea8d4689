"""The default, annealing, the genetic algorithm and particle swarm beside other libraries.

    python benchmarks/search/bench_classics.py --baselines PYTHON --json FILE

PYTHON is the interpreter of an environment with the baselines (`make bench-search`). The objective
counts its calls, and the result of a run is its best value within the budget. Nothing is timed.

Each family is represented by the method that the manual recommends, through `minimize` with its
defaults. Annealing was developed on these kinds of problems, with other seeds. Small budgets get
more seeds, since their bad runs matter.
``--only`` repeats some families of our algorithms, and keeps the other rows.
"""

import json
import random
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from importlib.metadata import version
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from harness.results import Result, options_parser, write
from search.bench_bbob import import_from

from paropt_hpc import minimize
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.metaheuristics import Permutation, Space
from paropt_hpc.metaheuristics.objectives.benchmark_functions import function
from paropt_hpc.metaheuristics.objectives.tsplib import read_tsplib

FUNCTIONS = {"sphere": 5.12, "rastrigin": 5.12, "rosenbrock": 5.12, "ackley": 32.768}  # half widths
TOURS = {"berlin52": 7542, "eil101": 629}  # optimal lengths
VARIABLES = 10
RECOMMENDED = {"sa": "shared-sa", "ga": "ga", "pso": "eigen-pso"}
SMALL_VARIABLES, SMALL_BUDGET, SMALL_SEEDS = 3, 500, range(200, 220)


def bowl(x: np.ndarray, center: float = 1) -> np.ndarray:
    """Return the squared distances of rows from a point on the diagonal."""
    return ((x - center) ** 2).sum(axis=1)


#: for the small budget, in [-5, 5]; the minimum of each is 0
SMALL = {
    "bowl": bowl,
    "bowl with a penalty": lambda x: np.where(x.sum(axis=1) > 4, 1e10, bowl(x)),
    "two wells": lambda x: np.minimum(bowl(x, 2.5), 2 + bowl(x, -2.5)),
}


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


def ours(family: str, task: Task, seed: int) -> None:
    """Run our algorithm of a family."""
    space = [task.bounds] * task.size if task.bounds else Space(Permutation(task.size))
    keys = {"vectorized": True, "comm": SerialCommunicator()}
    method = RECOMMENDED.get(family, family)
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
    ("auto", "paropt", partial(ours, "auto"), FUNCTIONS | TOURS | SMALL),
    ("sa", "paropt", partial(ours, "sa"), FUNCTIONS | TOURS | SMALL),
    ("sa", "SciPy's `dual_annealing`", scipy_annealing, FUNCTIONS | SMALL),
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
    if name in SMALL:
        return Task(SMALL[name], SMALL_VARIABLES, SMALL_BUDGET, (-5, 5))
    if name in FUNCTIONS:
        bounds = -1.25 * FUNCTIONS[name], 0.75 * FUNCTIONS[name]
        return Task(function(name), VARIABLES, 10_000, bounds)
    tour = read_tsplib(Path(__file__).with_name("tsplib") / f"{name}.tsp")
    return Task(tour, tour.space.dimension, 20_000)


def measured(solve: Callable[[Task, int], None], name: str, seeds: list[int]) -> Result:
    """Return what a solver finds on a problem with each seed."""
    tasks = {seed: task_of(name) for seed in (SMALL_SEEDS if name in SMALL else seeds)}
    for seed, task in tasks.items():
        solve(task, seed)
    best, calls = zip(*((one.best, one.calls) for one in tasks.values()), strict=True)
    return {"budget": task.budget, "best": best, "calls": calls}


def main() -> None:
    """Run each solver on its problems, and print the medians."""
    parser = options_parser(__doc__)
    parser.add_argument("--baselines", help="interpreter of the environment with the baselines")
    parser.add_argument("--seeds", type=int, nargs="+", default=[11, 12, 13, 14, 15])
    parser.add_argument("--only", nargs="+", choices=sorted({one[0] for one in SOLVERS}))
    options, rows = parser.parse_args(), []
    if options.baselines:
        import_from(options.baselines)
    old = json.loads(options.json.read_text("utf-8")) if options.only and options.json else {}
    if options.only and old.get("seeds") != options.seeds:
        parser.error("--only needs --json with earlier results of the same seeds")
    versions = old.get("versions") or {one: version(one) for one in ("scipy", "simanneal", "pymoo")}
    for family, solver, solve, problems in SOLVERS:
        is_repeated = not options.only or (family in options.only and "paropt" in solver)
        for name in problems:
            case = {"family": family, "solver": solver, "problem": name}
            kept = [] if is_repeated else [r for r in old["rows"] if case.items() <= r.items()]
            rows += kept or [case | measured(solve, name, options.seeds)]
            print(f"{family}, {solver}, {name}: {np.median(rows[-1]['best']):.4g}", flush=True)
    about = {"seeds": options.seeds, "variables": VARIABLES, "optima": TOURS, "versions": versions}
    about["methods"] = RECOMMENDED
    about["small"] = {"problems": [*SMALL], "variables": SMALL_VARIABLES}
    write(options.json, about | {"rows": rows}, adds=bool(options.only))


if __name__ == "__main__":
    main()
