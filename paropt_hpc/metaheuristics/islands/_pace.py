"""How long islands take for some generations, and so how long other groups wait for them."""

import time
from collections.abc import Sequence

from paropt_hpc.metaheuristics.islands.island import Island


class Pace:
    """Times the work of some islands from now on."""

    def __init__(self, islands: Sequence[Island]) -> None:
        self._islands = islands
        self._before = self._counts()
        self._begun = time.perf_counter()

    def full_seconds(self) -> float:
        """Return how long it would have taken with only feasible successes; 0 if it had none."""
        points, successes = self._counts()
        points -= self._before[0]
        successes -= self._before[1]
        return (time.perf_counter() - self._begun) * points / successes if successes else 0.0

    def _counts(self) -> tuple[int, int]:
        return (
            sum(island.tally.evaluations for island in self._islands),
            sum(island.successes for island in self._islands),
        )
