"""Searches on simulated ranks: evaluations take a modeled time, and everything else takes none.

A *course* yields the time and the best value so far. The unit of time is a mean evaluation.
"""

import heapq
import itertools
import math
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import numpy as np

from paropt_hpc.metaheuristics import Record, Status, Vectorised
from paropt_hpc.metaheuristics.settings.config import SearchConfig

VARIABLES, BOUND = 10, 5.0
CONSTANT, LOG_NORMAL, SLOW, FAILING = "constant", "log-normal", "slow optimum", "quick failures"
_SIGMAS = {CONSTANT: 0.0, LOG_NORMAL: 1.0, SLOW: 0.3, FAILING: 0.3}
Course = Iterator[tuple[float, float]]
#: the first variable of each point of a generation, and the best value
Generations = Iterator[tuple[np.ndarray, float]]


class Task(NamedTuple):
    """A function with a model of its durations; methods take one point or many."""

    #: with a minimum of 0
    function: Callable[[np.ndarray], Any]
    #: the first variable of the minimum
    optimum: float
    durations: str
    seed: int
    variables: int = VARIABLES

    def fails(self, first: Any) -> Any:
        """Return whether points with this first variable fail."""
        return self.durations == FAILING and first > self.optimum + 0.1

    def duration(self, first: Any, rng: np.random.Generator, count: int | None = None) -> Any:
        """Draw durations; failures, and points far from a slow optimum, take a tenth."""
        sigma = _SIGMAS[self.durations]
        is_quick = abs(first - self.optimum) > 1 if self.durations == SLOW else self.fails(first)
        return rng.lognormal(-(sigma**2) / 2, sigma, count) / (1 + 9 * is_quick)


def _method(task: Task, name: str, **run: Any) -> Any:
    """Return the algorithms, or the sampler, of these settings of ``[run]``."""
    space = {"x": {"low": -BOUND, "high": BOUND, "size": task.variables}}
    config = SearchConfig(space=space, algorithm={"name": name}, run={"seed": task.seed, **run})
    config = config.resolved(samplers=False)
    return config.build_method(Vectorised(task.function), config.columns().space, exact_budget=True)


def generations(task: Task, parallel: int | None, name: str = "auto") -> Generations:
    """Run a population algorithm."""
    (algorithm,) = _method(task, name, parallel=parallel)
    while True:
        x = algorithm.ask()
        algorithm.tell(x, np.where(task.fails(x[:, 0]), math.nan, task.function(x)))
        yield x[:, 0].copy(), algorithm.best_f


def waiting(task: Task, search: Generations, ranks: int, *, dynamic: bool = False) -> Course:
    """Wait for each generation; ranks get equal shares, or if `dynamic` a point when free."""
    now, rng = 0.0, np.random.default_rng(task.seed)
    for first, best in search:
        times = task.duration(first, rng, len(first))
        if len(times) <= ranks:
            now += times.max()
        elif dynamic and ranks > 1:
            ends = sorted(times[:ranks].tolist())
            for one in times[ranks:].tolist():
                heapq.heapreplace(ends, ends[0] + one)
            now += max(ends)
        else:
            now += np.add.reduceat(times, len(times) * np.arange(ranks) // ranks).max()
        yield float(now), best


def asynchronous(task: Task, ranks: int, name: str = "auto") -> Course:
    """Give each free rank a point of a sampler; of several, rank 0 only dispatches."""
    sampler = _method(task, name, parallel=ranks, asynchronous=True)
    now, best, running, rng = 0.0, math.inf, [], np.random.default_rng(task.seed)
    for number in itertools.count():
        row = sampler.suggest(number)
        heapq.heappush(running, (now + task.duration(row.item(0), rng), number, row))
        if len(running) >= ranks - 1:
            now, ended, row = heapq.heappop(running)
            values = [] if task.fails(row.item(0)) else [float(task.function(row))]
            sampler.tell(Record(ended, row, values, Status.OK if values else Status.RAISED))
            best = min([best, *values])
            yield now, best


def time_to(
    courses: list[Course], targets: list[float], share: float, limit: float
) -> float | None:
    """Return when a share of all pairs of course and target is reached; None after `limit`.

    The courses advance together, so that none runs longer than the answer requires.
    """
    needed, hits = math.ceil(share * len(courses) * len(targets)), []
    left, clocks = [sorted(targets) for _ in courses], [0.0] * len(courses)
    horizon = 0.0
    while horizon < limit:
        horizon = 1.02 * horizon + 1
        for i, course in enumerate(courses):
            while left[i] and clocks[i] <= horizon:
                clocks[i], best = next(course, (math.inf, math.inf))
                while left[i] and best <= left[i][-1]:
                    left[i].pop()
                    hits.append(clocks[i])
        if sum(hit <= horizon for hit in hits) >= needed:
            return sorted(hits)[needed - 1]
    return None
