"""The candidates for the default of each kind of search, in one process.

    python benchmarks/search/bench_defaults.py --baselines PYTHON --json FILE

PYTHON is that of bench_bbob.py. Nothing is timed: both candidates get the same evaluations. No
algorithm was tuned on these seeds, which also select the instances. Smaller values are better, so
that of BBOB is the share of its targets that a search misses.
"""

import logging
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from harness.results import Runs, runs_parser
from search import bench_guesses as real
from search import simulated_clock as clock
from search.bench_bbob import TARGETS, import_from
from search.bench_search_clock import tasks_of
from search.choice_problems import BITS, INTEGERS, MIXED, Instance

from paropt_hpc import minimize
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.metaheuristics import Categorical, Real, Space

FEW_SEEDS, SEEDS = range(201, 204), range(201, 208)
Settings = dict[str, Any]
Problem = Callable[[np.random.Generator], Instance]
#: kind, problem, seeds, candidates, and what returns the value of a candidate for a seed
Row = tuple[str, str, range, list[Settings], Callable[[Settings, int], float]]


def _named(*names: str, **options: Any) -> list[Settings]:
    return [{"method": name, "options": options} for name in names]


def solve(instance: Instance, evaluations: int, settings: Settings, seed: int) -> float:
    """Return the true value of the point that `minimize` finds; `noisy` adds noise."""
    (space, cost), rng = instance, np.random.default_rng([13, seed])

    def values(x: Any) -> np.ndarray:
        rows = np.column_stack([*x.values()]) if isinstance(x, dict) else x.T
        noise = rng.normal(size=len(rows)) if settings.get("noisy") else 0
        return cost(np.ascontiguousarray(rows, float)) + noise

    keys = {"evaluations": evaluations, "seed": seed, "vectorized": True} | settings
    found = minimize(values, space, comm=SerialCommunicator(), **keys).x
    return float(cost(space.vectors(space.encode(found)[None]))[0])


def drawn(problem: Problem, evaluations: int, settings: Settings, seed: int) -> float:
    """Return the value for the instance of a seed."""
    return solve(problem(np.random.default_rng(seed)), evaluations, settings, seed)


def bbob(variables: int, evaluations: int, settings: Settings, seed: int) -> float:
    """Return the share of the targets of an instance that a candidate misses."""
    space = Space(Real(-clock.BOUND, clock.BOUND, size=variables))
    settings = settings if settings.get("noisy") else settings | {"target": TARGETS[-1]}
    tasks = tasks_of(seed, clock.CONSTANT, variables)
    best = [solve((space, task.function), evaluations, settings, task.seed) for task in tasks]
    return float(np.mean(np.array(best)[:, None] > TARGETS))


def of_reality(name: str, start: str | None, settings: Settings, seed: int) -> float:
    """Return the value for a problem of bench_guesses.py."""
    problem = real.problem_of(name)
    if start is not None:
        settings = settings | {"x0": real.start_of(name, start, seed)}
    evaluations = real.FROM_A_START if start else real.BUDGET * len(problem.low)
    return problem.at(real.ours(problem, evaluations, seed, **settings))


def large_bowl(rng: np.random.Generator) -> Instance:
    """Sum 250 squares, whose weights differ by up to a factor of 100."""
    center, weights = rng.uniform(-4, 4, 250), rng.permutation(np.geomspace(1, 100, 250))
    return Space(Real(-5, 5, size=250)), lambda x: (x - center) ** 2 @ weights


def _with_a_choice(cost: Callable[[np.ndarray], np.ndarray], rng: np.random.Generator) -> Instance:
    center, extra = rng.uniform(-3, 3, 5), rng.permutation(3) / 4
    space = Space({"x": Real(-5, 5, size=5), "choice": Categorical(range(3))})
    return space, lambda x: cost(x[:, :5] - center) + extra[x[:, 5].astype(int)]


def rugged(rng: np.random.Generator) -> Instance:
    """Add the cost of a choice to Rastrigin's function of five reals."""
    return _with_a_choice(lambda d: (d**2 + 10 - 10 * np.cos(2 * np.pi * d)).sum(axis=1), rng)


def well(rng: np.random.Generator) -> Instance:
    """Add the cost of a choice to a narrow well in five reals."""
    return _with_a_choice(lambda d: 2 - 2 * np.exp(-(d**2).sum(axis=1) / 0.18), rng)


def near_the_well(settings: Settings, seed: int) -> float:
    """Return the value after 300 evaluations from a good guess."""
    guess = {"x": np.random.default_rng(seed).uniform(-3, 3, 5) + 0.1, "choice": 0}
    return drawn(well, 300, settings | {"x0": guess}, seed)


def rows() -> Iterator[Row]:
    """Yield the races."""
    numbers = _named("ipop-cmaes", "box-cmaes")
    mixed = _named("ga") + _named("box-cmaes", learn_choices=True)
    for problem in (*MIXED, rugged):
        yield "mixed", problem.__name__, SEEDS, mixed, partial(drawn, problem, 6000)
    kept = _named("ga", population=75) + _named("catcma")
    kept += _named("box-cmaes", learn_choices=True, keep_start=True)
    yield "mixed, from a guess", "well", SEEDS, kept, near_the_well
    for problem in BITS:
        yield (
            "bits",
            problem.__name__,
            SEEDS,
            _named("ga", "fresh-ga"),
            partial(drawn, problem, 8000),
        )
    for problem in INTEGERS:
        yield "integers", problem.__name__, SEEDS, numbers, partial(drawn, problem, 8000)
    many = _named("sep-cmaes", "box-cmaes")
    yield "many reals", "large_bowl", FEW_SEEDS, many, partial(drawn, large_bowl, 20_000)
    yield "reals", "BBOB 5", FEW_SEEDS, numbers, partial(bbob, 5, 5000)
    for name in "FM sound", "Cassini 1", "GTOC1":
        yield "reals", name, SEEDS, numbers, partial(of_reality, name, None)
    kept = _named("ipop-cmaes", "box-cmaes", keep_start=True)
    for start in "1% off", "10% off":
        for name in real.BEST:
            yield f"reals, {start}", name, SEEDS, kept, partial(of_reality, name, start)
    noisy = [one | {"noisy": True} for one in numbers]
    yield "noisy reals", "BBOB 5", FEW_SEEDS, noisy, partial(bbob, 5, 1500)
    steady = _named("steady-cmaes", "steady-box-cmaes")
    yield "asynchronous reals", "BBOB 5", FEW_SEEDS, steady, partial(bbob, 5, 600)
    yield "reals", "BBOB 20", FEW_SEEDS, numbers, partial(bbob, 20, 8000)


def main() -> None:
    """Measure and print the cases that the file lacks."""
    parser = runs_parser(__doc__)
    parser.add_argument("--baselines", help="interpreter of the environment with the baselines")
    options = parser.parse_args()
    if options.baselines:
        import_from(options.baselines)
    logging.disable(logging.WARNING)
    runs = Runs(options.json, again=options.again)
    for kind, problem, seeds, candidates, value in rows():
        for settings in candidates:
            values = map(partial(value, settings), seeds)
            case = {"kind": kind, "problem": problem, "solver": settings["method"]}
            runs.get(case, 1, lambda values=values: {"values": [*values]})


if __name__ == "__main__":
    main()
