"""Time an asynchronous search against NSGA-II, with evaluations of different length.

    python benchmarks/search/bench_steady_state.py --json FILE

32 workers sleep instead of computing: 20 to 200 ms, evenly spread in the logarithm. Both searches
have a population of 32 and the same number of evaluations. The result is the time to the final
hypervolume of NSGA-II with the same seed. It is infinite for a search that does not reach it.
"""

import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).parents[1]))


import numpy as np
from harness.timing import Bench, arguments

from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.metaheuristics import (
    NSGA2,
    Budget,
    Categorical,
    Integer,
    Real,
    Scalar,
    Space,
    make_sampler,
    run_trials,
    trial_objective,
)

WORKERS = POPULATION = 32
GENERATIONS, SEEDS = 60, 8
SHORTEST, SPREAD = 0.02, 10.0  # seconds; longest evaluation / shortest
WORST = np.array([1.1, 11.0])  # reference point of the hypervolume
NAMES = ("kind", "shape", "colour")  # of the categorical variables
SPACES = {
    "ZDT1, 10 real variables": Space({"x": Real(0, 1, size=10)}),
    "the same, 4 of them integers, 3 categories": Space(
        {
            "x": Real(0, 1, size=3),
            "n": Integer(0, 20, size=4),
            **{name: Categorical("abcd") for name in NAMES},
        }
    ),
}


class Seen(NamedTuple):
    """An evaluation that has ended."""

    seconds: float  # since the start
    values: tuple[float, float]


def zdt1(space: Space, row: np.ndarray) -> tuple[float, float]:
    """Return both values: E. Zitzler et al., Evolutionary Computation 8, 2000."""
    point = space.decode(row)
    share = np.concatenate(
        [
            point["x"],
            point.get("n", np.empty(0)) / 20,
            ["abcd".index(point[c]) / 3 for c in NAMES if c in point],
        ]
    )
    g = 1 + 9 * share[1:].mean()
    return float(share[0]), float(g * (1 - np.sqrt(share[0] / g)))


def sleeper(space: Space, seed: int) -> tuple[Callable, list[Seen]]:
    """Return an objective that sleeps before it returns, and the list of its evaluations."""
    started, seen, rng = time.perf_counter(), [], np.random.default_rng(seed)

    def evaluate(row: np.ndarray) -> tuple[float, float]:
        time.sleep(SHORTEST * SPREAD ** rng.random())
        values = zdt1(space, row)
        seen.append(Seen(time.perf_counter() - started, values))
        return values

    return evaluate, seen


def in_generations(space: Space, seed: int) -> list[Seen]:
    """Search by NSGA-II, which waits for the slowest of each generation."""
    evaluate, seen = sleeper(space, seed)
    objective = Scalar(evaluate, outputs=2, threads=WORKERS)
    algorithm = NSGA2(space, seed=seed, population=POPULATION)
    for _ in range(GENERATIONS):
        x = algorithm.ask()
        algorithm.tell(x, objective(x).f)
    return seen


def steady(space: Space, seed: int) -> list[Seen]:
    """Search without generations."""
    evaluate, seen = sleeper(space, seed)
    objective = trial_objective(Scalar(evaluate, outputs=2))
    sampler = make_sampler("steady-ga", space, seed=seed, outputs=2, population=POPULATION)
    budget = Budget(evaluations=POPULATION * GENERATIONS)
    run_trials(SerialCommunicator(), objective, sampler, budget, threads=WORKERS)
    return seen


def hypervolume(values: list[tuple[float, float]]) -> float:
    """Return the area that points dominate, up to the reference point."""
    area, lowest = 0.0, WORST[1]
    for first, second in sorted(values):
        if first < WORST[0] and second < lowest:
            area += (WORST[0] - first) * (lowest - second)
            lowest = second
    return area


def seconds_to(seen: list[Seen], goal: float) -> float:
    """Return the seconds after which the hypervolume reaches the goal; infinity if never."""
    low, high = 0, len(seen)
    if hypervolume([one.values for one in seen]) < goal:
        return float("inf")
    while high - low > 1:
        middle = (low + high) // 2
        reached = hypervolume([one.values for one in seen[:middle]]) >= goal
        low, high = (low, middle) if reached else (middle, high)
    return seen[high - 1].seconds


def main() -> None:
    """Compare on all spaces."""
    options = arguments(__doc__.splitlines()[0]).parse_args()
    bench = Bench("steady_state")
    for name, space in SPACES.items():
        times: dict[str, list[float]] = {"NSGA-II": [], "steady-ga": []}
        volumes: dict[str, list[float]] = {"NSGA-II": [], "steady-ga": []}
        for seed in range(SEEDS):
            found = {"NSGA-II": in_generations(space, seed), "steady-ga": steady(space, seed)}
            goal = hypervolume([one.values for one in found["NSGA-II"]])
            for who, seen in found.items():
                times[who].append(seconds_to(seen, goal))
                volumes[who].append(hypervolume([one.values for one in seen]))
        medians = {who: statistics.median(seconds) for who, seconds in times.items()}
        ends = ", ".join(f"{who} {statistics.mean(v):.3f}" for who, v in volumes.items())
        reached = sum(np.isfinite(times["steady-ga"]))
        ratio = medians["NSGA-II"] / medians["steady-ga"]
        bench.ratios.append(
            {"case": name, "ours": "steady-ga", "best_baseline": "NSGA-II", "ratio": ratio}
        )
        bench.note(
            f"{name}: medians of {medians['NSGA-II']:.1f} s and {medians['steady-ga']:.1f} s, "
            f"{ratio:.1f} times as fast; steady-ga reaches the final hypervolume of NSGA-II in "
            f"{reached} of {SEEDS} runs; mean hypervolume after {POPULATION * GENERATIONS} "
            f"evaluations: {ends}"
        )
    bench.finish(options)


if __name__ == "__main__":
    main()
