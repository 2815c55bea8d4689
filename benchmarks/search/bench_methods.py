"""CMA-ES with many variables, swarms and annealing, beside our other methods and other libraries.

    python benchmarks/search/bench_methods.py --baselines PYTHON --json FILE

PYTHON and the targets are those of bench_bbob.py. Our methods run through `minimize`, in BBOB's box
of [-5, 5]. They were tuned on instances 1 and 2, and on seeds below 10. Nothing is timed: a *round*
is one evaluation on each of 128 ranks. The part `ranks` repeats one case on 32 real ranks.
"""

import logging
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from harness.launching import launch
from harness.results import Result, Runs, runs_parser
from search import simulated_clock as clock
from search.bench_bbob import BUDGET, TARGETS, import_from
from search.bench_search_clock import tasks_of
from search.simulated_clock import BOUND, Task

from paropt_hpc import minimize
from paropt_hpc.comm import Communicator, SerialCommunicator, world

INSTANCES, SEEDS = (6, 7, 8), (16, 17, 18)
RANKS, REAL_RANKS, ROUNDS = 128, 32, 100
#: variables, the ratio of the largest weight of a square to the least, and rounds
BOWLS = {"scaled": (100, 1e6, 250), "sphere": (1000, 1.0, 400)}
SHARE = 0.3  # of the targets, at which the forms of the swarm are compared
Cases = Iterator[tuple[Result, Callable[[], float | None]]]


def bowl(name: str, seed: int) -> Task:
    """Return a weighted sum of squares, whose minimum is somewhere in [-4, 4]."""
    (n, ratio, _), rng = BOWLS[name], np.random.default_rng(seed)
    center, weights = rng.uniform(-4, 4, n), rng.permutation(np.geomspace(1, ratio, n))
    # Unlike a matrix product, this sum does not depend on how the ranks divide the rows.
    return Task(lambda x: ((x - center) ** 2 * weights).sum(axis=-1), 0, clock.CONSTANT, seed, n)


def ours(
    method: str, task: Task, rounds: int | None = None, comm: Communicator | None = None
) -> float:
    """Return the best value after some rounds, or else after the default serial budget."""
    n = task.variables
    return minimize(
        lambda x: task.function(np.ascontiguousarray(x.T)), [(-BOUND, BOUND)] * n,
        evaluations=rounds * RANKS if rounds else BUDGET * n, method=method, seed=task.seed,
        options={"population": RANKS} if rounds else {}, target=TARGETS[-1], vectorized=True,
        maxiter=rounds, comm=comm or SerialCommunicator(),
    ).fun  # fmt: skip


def pycma(task: Task, rounds: int) -> float:
    """Run pycma without bounds: with diagonal decoding, or above 200 variables diagonal."""
    import cma

    options = {"CMA_diagonal": True} if task.variables > 200 else {"CMA_diagonal_decoding": 1}
    start = np.random.default_rng([task.seed, 1]).uniform(-4, 4, task.variables)
    options |= {"verbose": -9, "seed": task.seed, "popsize": RANKS}
    strategy = cma.CMAEvolutionStrategy(start, 2.0, options)
    for _ in range(rounds):
        points = strategy.ask()
        strategy.tell(points, task.function(np.array(points)).tolist())
    return float(strategy.best.f)


def pygmo_swarm(task: Task) -> float:
    """Run pygmo's swarm with 20 particles."""
    import pygmo

    class Problem:
        def fitness(self, x: np.ndarray) -> list[float]:
            return [task.function(x)]

        def get_bounds(self) -> tuple[list[float], list[float]]:
            return [-BOUND] * task.variables, [BOUND] * task.variables

    swarm = pygmo.algorithm(pygmo.pso(gen=BUDGET * task.variables // 20 - 1, seed=task.seed))
    return float(swarm.evolve(pygmo.population(Problem(), 20, seed=task.seed)).champion_f[0])


def share(solve: Callable[[Task], float], variables: int, instance: int) -> float:
    """Return the share of an instance's targets that a solver reaches."""
    best = [*map(solve, tasks_of(instance, clock.CONSTANT, variables))]
    return float(np.mean(np.array(best)[:, None] <= TARGETS))


def of_bowls() -> Cases:
    """Yield the best values of CMA-ES with many variables."""
    for name, old in ("scaled", "ipop-cmaes"), ("sphere", "sep-cmaes"):
        solvers = {one: partial(ours, one) for one in ("box-cmaes", old)} | {"pycma": pycma}
        for solver, solve in solvers.items():
            for seed in SEEDS:
                case = {"problem": name, "solver": solver, "seed": seed}
                yield case, partial(solve, bowl(name, seed), BOWLS[name][2])


def _shares(problem: str, solvers: dict[str, Callable[[Task], float]]) -> Cases:
    for solver, solve in solvers.items():
        for variables in 5, 20:
            for instance in INSTANCES:
                case = {"problem": f"{problem} {variables}", "solver": solver, "seed": instance}
                yield case, partial(share, solve, variables, instance)


def of_swarms() -> Cases:
    """Yield the shares of the targets of serial swarms."""
    own = {name: partial(ours, name) for name in ("eigen-pso", "pso")}
    yield from _shares("swarm", own | {"pygmo": pygmo_swarm})


def of_rounds() -> Cases:
    """Yield the shares of the targets of annealing and swarms on many ranks."""
    for problem, names in ("annealing", ("shared-sa", "sa")), ("large swarm", ("eigen-pso", "pso")):
        yield from _shares(problem, {name: partial(ours, name, rounds=ROUNDS) for name in names})


def swarm_time(is_asynchronous: bool, instance: int) -> float | None:
    """Return the simulated time to `SHARE` of the targets in 5 variables, with uneven durations."""
    courses = [
        clock.asynchronous(task, RANKS, "eigen-pso")
        if is_asynchronous
        else clock.waiting(task, clock.generations(task, RANKS, "eigen-pso"), RANKS)
        for task in tasks_of(instance, clock.LOG_NORMAL, 5)
    ]
    return clock.time_to(courses, TARGETS.tolist(), SHARE, 10_000)


def of_clock() -> Cases:
    """Yield the times of both forms of the swarm."""
    for solver in "eigen-pso", "steady-pso":
        for instance in INSTANCES:
            case = {"problem": "uneven", "solver": solver, "seed": instance}
            yield case, partial(swarm_time, solver == "steady-pso", instance)


def on_real_ranks(seed: int) -> float:
    """Return the best value of the scaled bowl; collective."""
    with world() as comm:
        return ours("box-cmaes", bowl("scaled", seed), BOWLS["scaled"][2], comm)


def of_ranks() -> Cases:
    """Yield one case of `of_bowls` on real ranks."""
    case = {"problem": "scaled on ranks", "solver": "box-cmaes", "seed": SEEDS[0]}
    yield case, partial(launch, on_real_ranks, REAL_RANKS, with_torch=False, seed=SEEDS[0])


PARTS = {
    "bowls": of_bowls, "swarms": of_swarms, "rounds": of_rounds, "clock": of_clock,
    "ranks": of_ranks,
}  # fmt: skip


def main() -> None:
    """Measure and print the cases that the file lacks."""
    parser = runs_parser(__doc__)
    parser.add_argument("--baselines", help="interpreter of the environment with the baselines")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=[*PARTS])
    options = parser.parse_args()
    if options.baselines:
        import_from(options.baselines)
    logging.disable(logging.WARNING)
    runs = Runs(options.json, again=options.again)
    for part in options.parts:
        for case, measure in PARTS[part]():
            ranks = REAL_RANKS if part == "ranks" else 1
            runs.get(case, ranks, lambda measure=measure: {"value": measure()})


if __name__ == "__main__":
    main()
