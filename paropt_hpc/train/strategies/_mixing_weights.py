"""The weights with which gossip keeps the mean and is stable; no MPI."""

import numpy as np

from paropt_hpc.comm import PushTopology, Topology
from paropt_hpc.comm.topology import Neighbors

_ROUNDING = 1e-5  # of a sum of weights, which may have been computed in float32
# A rounding error returns in later differences, with (1 + a)^2 + a^3 / (2 - a) times its energy
# for an eigenvalue a of I - W. Up to these values the quantizer removes more than returns.
_MAX_EIGENVALUE = {2: 0.75, 3: 1.4, 4: 1.8, 8: 1.95}
# With overlap, SGD is stable for a rate below (2 - a) / L, where L is the largest curvature. This
# bound on a admits the usual rate of 1 / L.
_MAX_LATE_EIGENVALUE = 0.9
# With overlap, a rank's last update is not mixed yet, so that the ranks differ more. Stronger
# weights make up for it: this factor suits updates with momentum, and costs little without.
_LATE_GAIN = 2


def _rows(topology: Topology | PushTopology, step: int = 0) -> list[Neighbors]:
    return [topology.neighbors(rank, step) for rank in range(topology.size)]


def keeps_mean(topology: Topology | PushTopology) -> bool:
    """Return whether the weights of every step are doubly stochastic."""
    for step in range(topology.period):
        rows = _rows(topology, step)
        columns = np.array([row.own_weight for row in rows], float)
        sums = columns + [sum(row.weights) for row in rows]
        for row in rows:
            columns[list(row.sources)] += row.weights
        if not np.allclose([sums, columns], 1, rtol=0, atol=_ROUNDING):
            return False
    return True


def undirected(topology: Topology | PushTopology) -> Topology:
    """Return the topology with every edge in both directions, and so with Metropolis weights."""
    steps = [
        [(i, j) for i, row in enumerate(_rows(topology, step)) for j in row.sources + row.targets]
        for step in range(topology.period)
    ]
    return Topology(f"undirected {topology.name}", topology.size, steps)


def stable_factors(
    topology: Topology | PushTopology, bits: int, overlap: bool
) -> tuple[float, float]:
    """Return the factor on the weights, and the share of its distance that a copy moves per step.

    A share s scales an oscillation from step to step by s / (2 - s), and leaves the slow mixing
    as strong as it is, like the second-order diffusion of Muthukrishnan, Ghosh and Schultz (1998).
    Its delay is safe only for real eigenvalues; otherwise the weights shrink.
    """
    rows = [
        topology.neighbors(i, step) for step in range(topology.period) for i in range(topology.size)
    ]
    largest = 2 - 2 * min(row.own_weight for row in rows)  # by Gershgorin's theorem
    damped = min(largest, _MAX_EIGENVALUE.get(bits, 2))
    if not overlap or bits == 2:
        return damped / largest, 1.0
    weights = {
        (i, j): w
        for i, row in enumerate(rows)
        for j, w in zip(row.sources, row.weights, strict=True)
    }
    if topology.period == 1 and all(
        abs(weights.get((j, i), 0) - w) < 1e-6 for (i, j), w in weights.items()
    ):
        share = 2 * _MAX_LATE_EIGENVALUE / (_LATE_GAIN * largest + _MAX_LATE_EIGENVALUE)
        return _LATE_GAIN, min(1.0, share)
    return min(1.0, _MAX_LATE_EIGENVALUE / largest), 1.0
