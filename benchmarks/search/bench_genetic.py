"""The defaults for bits, integers and choices with `parallel`, beside `ga` and pymoo's GA.

    python benchmarks/search/bench_genetic.py --baselines PYTHON --json FILE

PYTHON is that of bench_bbob.py. Nothing is timed: a *round* is one evaluation on each simulated
rank, and a known point costs nothing. The target is the value that `ga` has after `ROUNDS`. A
solver that misses it counts twice as many. Our algorithms were tuned on other problems. Each
further population of pymoo stops at the best median so far, which it then cannot beat.
"""

import logging
import math
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import product
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from harness.results import Result, Runs, runs_parser
from search.bench_bbob import import_from
from search.choice_problems import BITS, INTEGERS, MIXED, Instance

from paropt_hpc import minimize
from paropt_hpc.comm import SerialCommunicator

SEEDS = range(101, 106)
ROUNDS = {16: 200, 128: 100}
#: of pymoo, which breeds a child for each rank
POPULATIONS = {16: (8, 16, 4, 32), 128: (64, 32, 128, 16)}


class Ended(BaseException):
    """Ends any solver from within its objective."""


class Counter:
    """An objective that counts rounds, until a target or a limit."""

    def __init__(self, instance: Instance, ranks: int, limit: int, target: float) -> None:
        (self.space, self._cost), self.ranks = instance, ranks
        self._limit, self._target, self._known = limit, target, set()
        self.best, self.rounds, self.best_round = math.inf, 0, 0

    def __call__(self, x: np.ndarray) -> np.ndarray:
        """Return the values of a generation."""
        values, before = self._cost(x := x.astype(float)), len(self._known)
        self._known.update(map(bytes, x))
        self.rounds += math.ceil((len(self._known) - before) / self.ranks)
        if values.min() < self.best and self.rounds <= self._limit:
            self.best, self.best_round = float(values.min()), self.rounds
        if self.best <= self._target or self.rounds >= self._limit:
            raise Ended
        return values

    @property
    def busy(self) -> float:
        """The share of the ranks that have got a new point in a round."""
        return len(self._known) / (self.rounds * self.ranks)


def ours(method: str, counter: Counter, seed: int) -> None:
    """Run `minimize` with `parallel` and its default budget."""
    minimize(
        lambda x: counter(np.column_stack([*x.values()]) if isinstance(x, dict) else x.T),
        counter.space, method=method, seed=seed, parallel=counter.ranks, vectorized=True,
        comm=SerialCommunicator(),
    )  # fmt: skip


def operators(levels: int) -> dict[str, object]:
    """Return pymoo's uniform crossover and bit flips, or its rounded operators for integers."""
    from pymoo.operators.crossover import sbx, ux
    from pymoo.operators.mutation import bitflip, pm
    from pymoo.operators.repair.rounding import RoundingRepair

    if levels == 2:
        return {"crossover": ux.UX(), "mutation": bitflip.BitflipMutation()}
    rounded = {"prob": 1.0, "eta": 3.0, "vtype": float, "repair": RoundingRepair()}
    return {"crossover": sbx.SBX(**rounded), "mutation": pm.PM(**rounded)}


def pymoo(population: int, counter: Counter, seed: int) -> None:
    """Run pymoo's GA without duplicates."""
    from pymoo import optimize
    from pymoo.algorithms.soo.nonconvex.ga import GA
    from pymoo.core.problem import Problem

    class Counted(Problem):
        def _evaluate(self, x: np.ndarray, out: dict[str, np.ndarray]) -> None:
            out["F"] = counter(x)

    n, ranks = counter.space.dimension, counter.ranks
    levels = int(counter.space.levels[0])
    drawn = np.random.default_rng([seed, 1]).random((max(ranks, population), n))
    first = drawn < 0.5 if levels == 2 else (levels * drawn).astype(int)
    ga = GA(population, first, n_offsprings=ranks, **operators(levels))
    optimize.minimize(Counted(n, xl=0, xu=levels - 1), ga, ("n_gen", 10 * ROUNDS[ranks]), seed=seed)


def measure(problem: Callable[[np.random.Generator], Instance], ranks: int) -> Result:
    """Return for each solver and seed the rounds to the target, and the share of busy ranks."""
    solvers = {name: partial(ours, name) for name in ("ga", "auto")}
    if problem in INTEGERS:  # their default is `box-cmaes`
        solvers["fresh-ga"] = partial(ours, "fresh-ga")
    if problem not in MIXED:
        solvers |= {f"pymoo {size}": partial(pymoo, size) for size in POPULATIONS[ranks]}
    rounds, busy = ({name: [] for name in solvers} for _ in range(2))
    limit, targets = ROUNDS[ranks], dict.fromkeys(SEEDS, -math.inf)
    for name, solve in solvers.items():
        for seed in SEEDS:
            counter = Counter(problem(np.random.default_rng(seed)), ranks, limit, targets[seed])
            with suppress(Ended):
                solve(counter, seed)
            if name == "ga":  # the slack is for sums in another order
                targets[seed] = counter.best + 1e-12 * abs(counter.best)
            rounds[name].append(counter.best_round if counter.best <= targets[seed] else limit)
            busy[name].append(round(counter.busy, 4))
        limit = median(rounds[name]) if name.startswith("pymoo") else 2 * ROUNDS[ranks]
    return {"rounds": rounds, "busy": busy}


def main() -> None:
    """Measure and print the cases that the file lacks."""
    parser = runs_parser(__doc__)
    parser.add_argument("--baselines", help="interpreter of the environment with the baselines")
    options = parser.parse_args()
    if options.baselines:
        import_from(options.baselines)
    logging.disable(logging.WARNING)
    runs = Runs(options.json, again=options.again)
    for ranks, problem in product(ROUNDS, (*MIXED, *BITS, *INTEGERS)):
        case = {"problem": problem.__name__, "parallel": ranks}
        runs.get(case, 1, partial(measure, problem, ranks))


if __name__ == "__main__":
    main()
