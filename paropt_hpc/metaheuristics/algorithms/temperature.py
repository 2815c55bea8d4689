"""The temperature at which annealing accepts a chosen share of the moves that raise the value.

J. Lam and J.-M. Delosme, "Performance of a new annealing schedule", DAC 1988, steer by acceptance.
W. Ben-Ameur, "Computing the initial temperature of simulated annealing", Computational Optimization
and Applications 29, 2004, solves for the temperature on a sample of rises. Here that is done
throughout the run, on the latest rises.
"""

import math

import numpy as np

from paropt_hpc.metaheuristics.space import Rows, Space

_GAP = 1e3  # factor between two sorted rises, above which the penalties begin
_FLAT = 1e-3  # share by which the rises to one penalty may differ
_ROUNDING = 1e-12  # share of a value
_INFEASIBLE = 1e280  # keys from here on rank violations, and have no unit
_BISECTIONS = 10
_MOVES_PER_NUMBER = 100
_MOVES_PER_PAIR = 3  # of places in a permutation
_WINDOW, _BATCH = 256, 16  # rises that set the temperature, and new ones before it is set again
_FIRST_SHARE, _LAST_SHARE = 0.1, 0.002  # of the rises that are accepted
_COOL = 0.1  # factor on the first share after a good start
_DESCENT, _DESCENT_PER_NUMBER = 0.15, 40  # its least share of a schedule, and its least moves
_WIDE_HOT, _WIDE_COLD = 0.6, 0.2  # shares of wide moves
_MIN_REST, _MAX_REST = 0.2, 10  # length of another schedule, in lengths of the last one

_MAX_SHARE = 0.1
_COOLING = 0.05  # the last share over the first
_MAX_STEPS, _TOLERANCE = 20, 0.02  # of Newton's method


def moves_to_settle(space: Space) -> int:
    """Return how many moves a chain of simulated annealing needs to settle."""
    orders = [one.size or 1 for one in space.variables.values() if one.kind == "permutation"]
    numbers = space.dimension - sum(orders)
    return _MOVES_PER_NUMBER * numbers + _MOVES_PER_PAIR * sum(n * n for n in orders)


class AdaptiveTemperature:
    """A schedule of some `moves` of all `chains`: a falling share of rises, then a descent."""

    def __init__(self, space: Space, numbers: int, moves: int, chains: int) -> None:
        self._needed, self._numbers = moves_to_settle(space), numbers
        self._length, self._chains, self._done = moves, chains, 0
        self._rises, self._new = np.zeros(_WINDOW), 0  # zero: not seen yet
        self.temperature = 0.0
        #: whether the chains begin at a point that is worth keeping
        self.is_cool = False

    @property
    def _hot_moves(self) -> float:
        descent = _DESCENT_PER_NUMBER * self._numbers * self._chains
        return self._length - max(_DESCENT * self._length, descent)

    @property
    def wide(self) -> float:
        """The share of the moves of numbers that should be wide."""
        return _WIDE_HOT if self._done < self._hot_moves else _WIDE_COLD

    def add(self, rises: Rows) -> None:
        """Take the `true_rises` of wide moves, accepted or not, and update the temperature."""
        self._rises = np.concatenate([self._rises, rises])[-_WINDOW:]
        self._new += len(rises)
        if self._done >= self._hot_moves:
            self.temperature = 0.0
        elif self._new >= _BATCH:
            self.temperature = temperature_for(self._rises[self._rises > 0], self._share())
            self._new = 0

    def _share(self) -> float:
        # A chain with few moves has no time to recover from much heat.
        scale = min(1.0, self._length / self._chains / self._needed)
        first = _FIRST_SHARE * (_COOL if self.is_cool else 1)
        return float(scale * first * (_LAST_SHARE / first) ** (self._done / self._hot_moves))

    def advance(self, moves: int) -> bool:
        """Count moves, and return whether the descent begins."""
        self._done += moves
        return self._done - moves < self._hot_moves <= self._done

    def next_length(self, moves: int) -> int:
        """Return how many of the remaining moves another schedule should take now, or 0."""
        is_due = self._done >= self._length and moves >= _MIN_REST * self._length
        return min(moves, _MAX_REST * self._length) if is_due else 0

    def reheat(self, moves: int, chains: int) -> None:
        """Begin another schedule."""
        self._length, self._chains, self._done = moves, chains, 0

    def packed(self) -> Rows:
        """Return the state as numbers."""
        counts = self._length, self._chains, self._done, self._new, self.is_cool
        return np.concatenate([counts, [self.temperature], self._rises])

    def unpack(self, numbers: Rows) -> None:
        """Restore the state from `packed`."""
        self._length, self._chains, self._done, self._new = map(int, numbers[:4])
        self.is_cool, self.temperature = bool(numbers[4]), float(numbers[5])
        self._rises = numbers[6:]


def true_rises(rise: Rows, keys: Rows) -> Rows:
    """Return the rises from some keys, without rounding errors, failures and infeasible points."""
    size = np.abs(keys)
    return rise[(rise > _ROUNDING * size) & (np.maximum(rise, size) < _INFEASIBLE)]


def without_penalties(rises: Rows) -> Rows:
    """Return rises in ascending order, up to the first wide gap."""
    rises = np.sort(rises)
    gaps = np.flatnonzero(rises[1:] > _GAP * rises[:-1])
    return rises[: gaps[0] + 1] if gaps.size else rises


def temperature_for(rises: Rows, share: float) -> float:
    """Return the temperature that accepts a share of some rises; 0 if all may be one penalty."""
    if rises.min() >= (1 - _FLAT) * rises.max():
        return 0.0
    rises = without_penalties(rises)
    unit = float(rises[0])
    exponents = rises / unit * math.log(share)
    low, high = 1.0, float(rises[-1]) / unit
    for _ in range(_BISECTIONS):
        middle = math.sqrt(low) * math.sqrt(high)
        is_cold = np.exp(exponents / middle).sum() < share * len(rises)
        low, high = (middle, high) if is_cold else (low, middle)
    return low * unit / -math.log(share)


def planned_share(progress: float, size: int, moves: float) -> float:
    """Return the share of rises to accept, from `progress` 0 to 1 in a chain of so many `moves`."""
    # A short chain cannot repair much: with one move per pair of places, one rise in `size` passes.
    hot = min(_MAX_SHARE, math.sqrt(moves) / size**2)
    return float(hot * _COOLING**progress)


def next_temperature(share: float, rises: Rows, last: float) -> float:
    """Return the temperature that accepts a share of sorted rises; the search starts at `last`."""
    if not rises.size:
        return 0.0
    # Below `low` even the least rise passes too seldom; above `high` the small ones alone suffice.
    low = max(float(rises[0]) / -math.log(share), math.ulp(0))
    high = float(rises[int(2 * share * len(rises))]) / math.log(2)
    temperature = last
    for _ in range(_MAX_STEPS):  # Newton's method on the logarithms
        temperature = min(max(temperature, low), high)
        ratios = rises[: np.searchsorted(rises, 50 * temperature)] / temperature
        chances = np.exp(-ratios)
        total, slope = float(chances.sum()), float((ratios * chances).sum())
        error = math.log(share * len(rises) / total)
        if abs(error) < _TOLERANCE:
            break
        temperature *= math.exp(min(max(error * total / slope, -1), 1))
    return temperature
