"""A tour, a quadratic assignment and a flow shop. Each cost takes one permutation per column."""

from pathlib import Path

import numpy as np

from paropt_hpc.metaheuristics import read_tsplib

HERE = Path(__file__).parent
ROADS = read_tsplib(HERE / "tsplib/kroA100.tsp").distances
DISTANCES, FLOWS = np.fromfile(HERE / "qaplib/tho40.dat", sep=" ")[1:].reshape(2, 40, 40)


def taillard_times(seed: int, machines: int, jobs: int) -> np.ndarray:
    """Generate processing times: E. Taillard, "Benchmarks for basic scheduling problems", 1993."""
    modulus = 2**31 - 1
    states = [seed * pow(16807, i + 1, modulus) % modulus for i in range(machines * jobs)]
    return 1 + np.reshape(states, (machines, jobs)) * 99 // modulus


TIMES = taillard_times(1539989115, 20, 50)


def tour_length(x: np.ndarray) -> np.ndarray:
    """Return the lengths of closed tours."""
    return ROADS[x, np.roll(x, 1, axis=0)].sum(axis=0)


def assignment_cost(x: np.ndarray) -> np.ndarray:
    """Return the sums of distance times flow."""
    return np.tensordot(DISTANCES, FLOWS[x[:, None], x], 2)


def makespan(x: np.ndarray) -> np.ndarray:
    """Return when the last job leaves the last machine."""
    ends = np.zeros(x.shape)
    for times in TIMES[:, x]:
        busy = times.cumsum(axis=0)
        ends = busy + np.maximum.accumulate(ends - busy + times, axis=0)
    return ends[-1]


#: cost, size and best known value
PROBLEMS = {
    "kroA100": (tour_length, 100, 21282),
    "tho40": (assignment_cost, 40, 240516),
    "ta051": (makespan, 50, 3846),
}
