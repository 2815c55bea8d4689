"""The time to half of BBOB's targets on 1 to 1,024 simulated ranks.

    python benchmarks/search/bench_search_clock.py --baselines PYTHON --json FILE

PYTHON and the targets are those of bench_bbob.py. The algorithms run, but the clock is simulated,
so the machine's load does not matter. Our algorithms were tuned on instances 1 and 2. The baselines
run only on the first of the instances. ``--only`` repeats some solvers, and keeps the other rows.
"""

import itertools
import json
import math
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from harness.results import options_parser, write
from search import simulated_clock as clock
from search.bench_bbob import TARGETS, import_from
from search.simulated_clock import BOUND, VARIABLES, Course, Generations, Task

RANKS = 1, 16, 128, 1024
COMPARED = 128
_LIMIT = 200_000  # mean evaluations
_MAXITER = 1000  # SciPy's default
Case = tuple[str, str, int, list[Course]]  # solver, durations, ranks


def tasks_of(instance: int, durations: str, variables: int = VARIABLES) -> list[Task]:
    """Return the 24 functions of an instance."""
    import cocoex

    def task(number: int) -> Task:
        problem = cocoex.BareProblem("bbob", number, variables, instance)
        least, first = problem.best_value(), float(problem.best_parameter()[0])
        seed = 100 * instance + number
        return Task(lambda x: problem(x) - least, first, durations, seed, variables)

    return [task(number) for number in range(1, 25)]


def pycma(task: Task, ranks: int) -> Generations:
    """Run pycma without bounds, with our population, which each restart doubles."""
    import cma

    rng, best = np.random.default_rng(task.seed), math.inf
    size = len(next(clock.generations(task, ranks))[0])
    options = {"verbose": -9, "seed": math.nan, "randn": lambda *shape: rng.standard_normal(shape)}
    for run in itertools.count():
        start = rng.uniform(-4, 4, VARIABLES)
        strategy = cma.CMAEvolutionStrategy(start, 2.0, options | {"popsize": size * 2**run})
        while not strategy.stop():
            x = np.array(points := strategy.ask())
            strategy.tell(points, values := task.function(x).tolist())
            best = min(best, *values)
            yield x[:, 0].copy(), best


def scipy(task: Task) -> Generations:
    """Run `differential_evolution` as it runs with `workers`, and restart it once it is flat."""
    # The function itself cannot pause between two generations.
    from scipy.optimize._differentialevolution import DifferentialEvolutionSolver

    rng, best, solver = np.random.default_rng(task.seed), math.inf, None
    for _ in range(_MAXITER):
        if solver is None or solver.converged():
            solver = DifferentialEvolutionSolver(
                lambda x: task.function(np.ascontiguousarray(x.T)), [(-BOUND, BOUND)] * VARIABLES,
                rng=rng, tol=0, atol=1e-11, updating="deferred", vectorized=True,
            )  # fmt: skip
        best = min(best, next(solver)[1])
        yield BOUND * (2 * solver.population[:, 0] - 1), best


def timed(
    name: str, solver: Callable[[Task], Generations], tasks: list[Task], ranks: tuple[int, ...]
) -> Iterator[Case]:
    """Yield the cases of one run on each task, whose points do not depend on the clock."""
    cases = [*itertools.product((clock.CONSTANT, clock.LOG_NORMAL), ranks)]
    copies = [itertools.tee(solver(task), len(cases)) for task in tasks]
    wait = partial(clock.waiting, dynamic=name in ("pycma", "scipy"))
    for i, (durations, count) in enumerate(cases):
        each = zip(tasks, copies, strict=True)
        courses = [wait(task._replace(durations=durations), own[i], count) for task, own in each]
        yield name, durations, count, courses


def of_table(instance: int) -> Iterator[Case]:
    """Yield our searches on many ranks."""
    for durations in clock.FAILING, clock.SLOW:
        tasks = tasks_of(instance, durations)
        for name, size, method in ("default", None, "ipop-cmaes"), ("parallel", COMPARED, "auto"):
            search = partial(clock.generations, parallel=size, name=method)
            courses = [clock.waiting(one, search(one), COMPARED) for one in tasks]
            yield name, durations, COMPARED, courses
        courses = [clock.asynchronous(task, COMPARED) for task in tasks]
        yield "asynchronous", durations, COMPARED, courses
    tasks = tasks_of(instance, clock.LOG_NORMAL)
    yield from timed(
        "default", partial(clock.generations, parallel=None, name="ipop-cmaes"), tasks, RANKS
    )
    for ranks in RANKS[1:]:
        yield from timed("parallel", partial(clock.generations, parallel=ranks), tasks, (ranks,))
    courses = [clock.asynchronous(task, COMPARED) for task in tasks]
    yield "asynchronous", clock.LOG_NORMAL, COMPARED, courses


def of_chart(instance: int) -> Iterator[Case]:
    """Yield the baselines, and our searches on the other numbers of ranks."""
    tasks = tasks_of(instance, clock.LOG_NORMAL)
    yield from timed("scipy", scipy, tasks, RANKS)
    for ranks in RANKS:
        yield from timed("pycma", partial(pycma, ranks=ranks), tasks, (ranks,))
        if ranks == 1:
            sized = partial(clock.generations, parallel=ranks)
            yield from timed("parallel", sized, tasks, (ranks,))
        if ranks != COMPARED:
            courses = [clock.asynchronous(task, ranks) for task in tasks]
            yield "asynchronous", clock.LOG_NORMAL, ranks, courses


def main() -> None:
    """Measure and print each case."""
    parser = options_parser(__doc__)
    parser.add_argument("--baselines", help="interpreter of the environment with the baselines")
    parser.add_argument("--instances", type=int, nargs="+", default=[6, 7, 8])
    parser.add_argument("--share", type=float, default=0.5, help="of the targets")
    parser.add_argument("--only", nargs="+", help="solvers to repeat; needs the file of --json")
    options, rows = parser.parse_args(), []
    old = json.loads(options.json.read_text("utf-8"))["rows"] if options.only else []
    old = [row for row in old if row["solver"] not in options.only]
    if options.baselines:
        import_from(options.baselines)
    parts = [(of_table, instance) for instance in options.instances]
    parts.append((of_chart, options.instances[0]))
    for cases_of, instance in parts:
        for solver, durations, ranks, courses in cases_of(instance):
            case = {"instance": instance, "solver": solver, "durations": durations, "ranks": ranks}
            if kept := [row for row in old if case.items() <= row.items()]:
                rows += kept
                continue
            time = clock.time_to(courses, TARGETS.tolist(), options.share, _LIMIT)
            rows.append(case | {"time": time})
            print(*rows[-1].values(), flush=True)
    result = {"variables": VARIABLES, "share": options.share, "rows": rows}
    write(options.json, result, adds=bool(old))


if __name__ == "__main__":
    main()
