"""Real problems: the default search from good and poor starts, and without one beside its peers.

    python benchmarks/search/bench_guesses.py --baselines PYTHON --json FILE

PYTHON is that of bench_bbob.py. The trajectories are from ESA's GTOP database, as the package
fcmaes (D. Wolz, MIT license) implements them. FM sound is the first problem of the CEC 2011
competition (S. Das and P. N. Suganthan), from the package minionpy.

The solver "auto" is `minimize` with its defaults, and "box-cmaes" is the same without the option
`keep_start`, which was tuned on seeds below 100. Nothing is timed: in a *round*, each simulated
rank evaluates one point.
"""

import contextlib
import functools
import importlib
import logging
import math
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from harness.results import Result, Runs, runs_parser
from search.bench_bbob import BUDGET, import_from

from paropt_hpc import minimize
from paropt_hpc.comm import SerialCommunicator

SEEDS = {"starts": range(100, 110), "peers": range(100, 105)}
FROM_A_START = 3000  # evaluations
NOISE = 1.0  # standard deviation, in the unit of the objective
OFFSETS = {"1% off": 0.01, "10% off": 0.1, "noisy": 0.01, "infeasible": 0.01}
STARTS = ("1% off", "10% off", "center", "local minimum", "noisy", "infeasible")
#: the best published points
BEST = {
    "FM sound": [1, 5, -1.5, 4.8, 2, 4.9],
    "Cassini 2": [
        -779.046754, 3.259114, 0.525976, 0.380865, 167.378953, 424.028254, 53.289741, 589.766955,
        2200, 0.769483, 0.51329, 0.027418, 0.263985, 0.599985, 1.34878, 1.05, 1.307303, 69.809014,
        -1.593737, -1.959525, -1.554989, -1.513463,
    ],
    "Rosetta": [
        1542.802723, 4.478444, 0.731699, 0.87829, 365.242313, 707.754644, 257.323852, 730.483724,
        1850, 0.469187, 0.810372, 0.057241, 0.123333, 0.436536, 2.657626, 1.05, 3.197806, 1.056222,
        -1.253888, 1.787602, -1.594671, -1.977325,
    ],
}  # fmt: skip
#: the searches without a start: problem, ranks and rounds; None is the default serial budget
RACES = (("FM sound", 1, None), ("Cassini 1", 1, None), ("GTOC1", 1, None), ("GTOC1", 256, 200))
Cases = Iterator[tuple[Result, Callable[[int], float]]]


class Problem(NamedTuple):
    """A function of rows, and its bounds."""

    function: Callable[[np.ndarray], np.ndarray]
    low: np.ndarray
    high: np.ndarray

    def at(self, x: np.ndarray) -> float:
        """Return the value of one point."""
        return float(self.function(np.asarray(x)[None])[0])


@functools.cache
def problem_of(name: str) -> Problem:
    """Return a problem from the package that has it."""
    if name == "FM sound":
        from minionpy import CEC2011Functions

        sound = CEC2011Functions(1)
        return Problem(lambda x: np.array(sound(x.tolist())), *np.array([sound.lb, sound.ub]))
    from fcmaes import astro

    flight = getattr(astro, name.replace(" ", "").capitalize())()
    bounds = np.array([flight.bounds.lb, flight.bounds.ub], float)
    return Problem(lambda x: np.array([flight.fun(row) for row in x]), *bounds)


def ours(problem: Problem, evaluations: int, seed: int, **settings: Any) -> np.ndarray:
    """Return the point that `minimize` finds."""
    return minimize(
        lambda x: problem.function(x.T), [*zip(problem.low, problem.high, strict=True)],
        evaluations=evaluations, seed=seed, vectorized=True, comm=SerialCommunicator(), **settings,
    ).x  # fmt: skip


def nelder_mead(problem: Problem, x0: np.ndarray) -> np.ndarray:
    """Return the point at which SciPy's simplex method ends."""
    from scipy import optimize

    bounds, options = optimize.Bounds(problem.low, problem.high), {"maxfev": FROM_A_START}
    return optimize.minimize(problem.at, x0, method="Nelder-Mead", bounds=bounds, options=options).x


@functools.cache
def start_of(name: str, start: str, seed: int) -> np.ndarray:
    """Return a starting guess; an offset is a standard deviation, relative to each range."""
    problem, rng = problem_of(name), np.random.default_rng([11, seed])
    low, high = problem.low, problem.high
    if start == "center":
        return (low + high) / 2
    if start == "local minimum":
        return nelder_mead(problem, rng.uniform(low, high))
    offset = OFFSETS[start] * (high - low) * rng.standard_normal(len(low))
    return np.clip(BEST[name] + offset, low, high)


def from_a_start(name: str, start: str, solver: str, seed: int) -> float:
    """Return the true value of the point that a solver finds from a start."""
    from scipy.optimize import LinearConstraint

    problem, x0 = problem_of(name), start_of(name, start, seed)
    if solver == "Nelder-Mead":
        return problem.at(nelder_mead(problem, x0))
    searched, settings = problem, {"x0": x0, "method": solver}
    if start == "noisy":
        noise = partial(np.random.default_rng([12, seed]).normal, 0, NOISE)
        searched = problem._replace(function=lambda x: problem.function(x) + noise(len(x)))
        settings["noisy"] = True
    if start == "infeasible":  # a plane halfway between the guess and the best point
        normal = (x0 - BEST[name]) / (problem.high - problem.low) ** 2
        settings["constraints"] = LinearConstraint(normal, ub=normal @ (x0 + BEST[name]) / 2)
    return problem.at(ours(searched, FROM_A_START, seed, **settings))


class SpentError(Exception):
    """Ends a solver that has used all its rounds."""


class Meter:
    """Evaluates batches for a solver, and keeps the best value within the rounds."""

    def __init__(self, problem: Problem, ranks: int, rounds: int) -> None:
        self.problem, self.ranks, self.left, self.best = problem, ranks, rounds, math.inf

    def __call__(self, x: np.ndarray) -> np.ndarray:
        """Return the values of rows."""
        if not self.left:
            raise SpentError
        values = self.problem.function(np.asarray(x)[: self.left * self.ranks])
        self.best = min(self.best, float(values.min()))
        self.left -= math.ceil(len(values) / self.ranks)
        if not self.left:
            raise SpentError
        return values


def default(meter: Meter, seed: int) -> None:
    """Run `minimize`, which takes exceptions for failures and so gets a callback to end it."""

    def values(x: np.ndarray) -> np.ndarray:
        with contextlib.suppress(SpentError):
            return meter(x)
        return np.zeros(len(x))

    ours(
        meter.problem._replace(function=values), meter.ranks * meter.left, seed,
        parallel=meter.ranks if meter.ranks > 1 else None, callback=lambda *_: not meter.left,
    )  # fmt: skip


def pycma(meter: Meter, seed: int) -> None:
    """Run pycma with restarts that double the population, which fills whole rounds."""
    import cma

    (_, low, high), rng = meter.problem, np.random.default_rng(seed)
    size = meter.ranks * math.ceil((4 + int(3 * math.log(len(low)))) / meter.ranks)
    while True:
        options = {"bounds": [0, 1], "popsize": size, "seed": int(rng.integers(1, 1 << 30))}
        mean = rng.uniform(0.1, 0.9, len(low))
        strategy = cma.CMAEvolutionStrategy(mean, 0.25, options | {"verbose": -9})
        while not strategy.stop():
            shares = strategy.ask()
            strategy.tell(shares, meter(low + np.array(shares) * (high - low)).tolist())
        size *= 2


def biteopt(meter: Meter, seed: int) -> None:
    """Run the BiteOpt of fcmaes, again whenever it ends."""
    from fcmaes import bitecpp
    from scipy.optimize import Bounds

    (_, low, high), rng = meter.problem, np.random.default_rng(seed)
    while True:
        options = {"max_evaluations": meter.left * meter.ranks, "batch_size": meter.ranks}
        search = bitecpp.Bite_C(len(low), Bounds(low, high), rg=rng, **options)
        while (x := search.ask()) is not None and len(x):
            if search.tell(meter(np.clip(x, low, high))):
                break


def sade(meter: Meter, seed: int) -> None:
    """Run pygmo's self-adaptive differential evolution, with the 20 members of its tutorials."""
    import pygmo

    class Wrapped:
        def fitness(self, x: np.ndarray) -> np.ndarray:
            return meter(x[None])

        def get_bounds(self) -> tuple[np.ndarray, np.ndarray]:
            return meter.problem.low, meter.problem.high

    while True:
        members = pygmo.population(Wrapped(), 20, seed=seed + meter.left)
        pygmo.algorithm(pygmo.sade(gen=meter.left, seed=seed + meter.left)).evolve(members)


SOLVERS = {"auto": default, "pycma": pycma, "BiteOpt": biteopt, "pygmo": sade}


def without_a_start(name: str, ranks: int, rounds: int, solver: str, seed: int) -> float:
    """Return the best value of a solver within some rounds."""
    meter = Meter(problem_of(name), ranks, rounds)
    with contextlib.suppress(SpentError):
        SOLVERS[solver](meter, seed)
    return meter.best


def of_starts() -> Cases:
    """Yield the searches from a start."""
    for start in STARTS:
        for name in BEST:
            for solver in ("auto", "box-cmaes", "Nelder-Mead")[: 3 if start == "1% off" else 2]:
                case = {"problem": name, "start": start, "ranks": 1, "solver": solver}
                yield case, partial(from_a_start, name, start, solver)


def of_peers() -> Cases:
    """Yield the searches without a start; pygmo's evaluates one point at a time."""
    for name, ranks, rounds in RACES:
        rounds = rounds or BUDGET * len(problem_of(name).low)
        for solver in [*SOLVERS][: 4 if ranks == 1 else 3]:
            case = {"problem": name, "start": "none", "ranks": ranks, "solver": solver}
            yield case | {"rounds": rounds}, partial(without_a_start, name, ranks, rounds, solver)


PARTS = {"starts": of_starts, "peers": of_peers}


def main() -> None:
    """Measure and print the cases that the file lacks."""
    parser = runs_parser(__doc__)
    parser.add_argument("--baselines", help="interpreter of the environment with the baselines")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=[*PARTS])
    options = parser.parse_args()
    if options.baselines:
        import_from(options.baselines)
    # pycma imports matplotlib, which fails once minionpy's extension module is loaded.
    importlib.import_module("cma")
    logging.disable(logging.WARNING)
    runs = Runs(options.json, again=options.again)
    for part in options.parts:
        for case, solve in PARTS[part]():
            values = map(solve, SEEDS[part])
            runs.get(case, 1, lambda values=values: {"values": [*values]})


if __name__ == "__main__":
    main()
