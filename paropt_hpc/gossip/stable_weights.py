"""The weights with which gossip keeps the mean and is stable; no MPI."""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.pickle_hooks import former_classes
from paropt_hpc.comm import Topology
from paropt_hpc.comm.gossip.neighbor_exchange import is_periodic
from paropt_hpc.comm.topology import Neighbors
from paropt_hpc.gossip.mixer import Graph, Rule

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
# Momentum repeats a rounding error too. These factors on the weights keep the energy that returns
# at what `_MAX_EIGENVALUE` admits without momentum.
MOMENTUM_DAMPING = {2: 0.38, 3: 0.75}
# Exact diffusion is stable while a (2 + retention) is below 4 for every eigenvalue a of I - W. The
# rest of that range damps rounding errors.
_MAX_EXACT_EIGENVALUE, _MAX_EXACT_PRODUCT = 1.55, 3.8
_MAX_RETENTION = 0.95  # below 1, the kernels keep a NaN out of the velocities
_MAX_SOLVED_RANKS = 512  # above, eigenvalues take too long and a bound serves

__getattr__ = former_classes(__name__, "OverlapTuning")


def _rows(topology: Graph, step: int = 0) -> list[Neighbors]:
    return [topology.neighbors(rank, step) for rank in range(topology.size)]


def keeps_mean(topology: Graph) -> bool:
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


def undirected(topology: Graph) -> Topology:
    """Return the topology with every edge in both directions, and so with Metropolis weights."""
    steps = [
        [(i, j) for i, row in enumerate(_rows(topology, step)) for j in row.sources + row.targets]
        for step in range(topology.period)
    ]
    return Topology(f"undirected {topology.name}", topology.size, steps)


def is_symmetric(topology: Graph) -> bool:
    """Return whether all steps have the same, symmetric mixing matrix."""
    weights = {
        (i, j): w
        for i, row in enumerate(_rows(topology))
        for j, w in zip(row.sources, row.weights, strict=True)
    }
    return topology.period == 1 and all(
        abs(weights.get((j, i), 0) - w) < 1e-6 for (i, j), w in weights.items()
    )


def takes_momentum(topology: Graph) -> bool:
    """Return whether momentum is stable; complex eigenvalues or changing edges can break it."""
    return is_periodic(topology) and is_symmetric(topology)


def default_momentum(topology: Graph, bits: int | None, overlap: bool) -> float:
    """Return the momentum that keeps ranks closest under an optimizer's smooth updates, or 0."""
    if not takes_momentum(topology):
        return 0.0
    if bits == 2:  # with more, rounding errors fade too slowly
        return 0.6
    return 0.8 if overlap else 0.9


def mixing_rule(topology: Graph, bits: int, overlap: bool, momentum: float) -> Rule:
    """Return constants that are stable with any momentum up to 1.

    With momentum, the eigenvalues of I - W are scaled to at most 1. Without overlap, descent on a
    common quadratic is then stable wherever it is with all-reduce. Stronger weights would average
    more noise, but lose that bound for optimizers with momentum.

    With overlap, an oscillation from step to step gets the same bound as in `stable_factors`; a
    momentum m scales it by (1 + 2 m) / (1 + m).
    """
    if not momentum:
        return Rule(*stable_factors(topology, bits, overlap), 0.0)
    _, largest = _extreme_eigenvalues(topology)
    gain = MOMENTUM_DAMPING.get(bits, 1.0) / max(1.0, largest)
    share = 1.0
    if overlap and bits != 2:  # whose weights are weak enough, and whose copies lag anyway
        # A copy must follow faster than the momentum decays, or their two delays oscillate.
        share = max(0.5, 1 - 1.5 * (1 - momentum))
        gain *= _MAX_LATE_EIGENVALUE * (2 - share) / share * (1 + momentum) / (1 + 2 * momentum)
    return Rule(gain, share, momentum)


def exact_rule(topology: Graph, bits: int, overlap: bool, sizes: Sequence[int] = ()) -> Rule:
    """Return the constants of exact diffusion (Yuan et al., 2019; D^2 in Tang et al., 2018).

    It is mixing with a momentum of 1. The velocity then rests only once all ranks agree, where it
    cancels what a rank's update differs from the mean update. The velocities sum to zero, so that
    the mean update must be zero too.

    The papers' weights have no negative eigenvalue, which leaves a rank much of its own update. A
    network with split classes then diverges at ordinary rates, since each rank's loss is more
    curved than their mean. So the weights grow as far as that is stable, or until the slowest
    difference vanishes in one step. For this the velocity takes in only the `retention` of each
    move. `sizes` are the ranks of each node, if the weights are pairwise.
    """
    slowest, largest = _extreme_eigenvalues(topology, sizes)
    if overlap or bits == 3 or largest <= 0:  # delays and coarse rounding leave no room
        return mixing_rule(topology, bits, overlap, 1.0)
    gain = 1 / max(slowest, largest / _MAX_EXACT_EIGENVALUE)
    return Rule(gain, 1.0, 1.0, min(_MAX_RETENTION, _MAX_EXACT_PRODUCT / (gain * largest) - 2))


def _extreme_eigenvalues(topology: Graph, sizes: Sequence[int] = ()) -> tuple[float, float]:
    """Return the second and the last eigenvalue of I - W, rounded so that all processors agree."""
    if topology.size > _MAX_SOLVED_RANKS:  # by Gershgorin's theorem
        return 0.0, 2 * max(1 - row.own_weight for row in _rows(topology))
    found = eigenvalues(topology, sizes)
    return round(float(found[:2][-1]), 7), round(float(found[-1]), 7)


def eigenvalues(topology: Graph, sizes: Sequence[int] = ()) -> NDArray[np.float64]:
    """Return those of I - W in rising order, with pairwise weights for nodes of these sizes."""
    rows = _rows(topology)
    diagonal = np.array([1 - row.own_weight for row in rows])
    negated = np.diag(-diagonal)
    for rank, row in enumerate(rows):
        negated[rank, list(row.sources)] = row.weights
    if len(set(sizes)) > 1:  # a symmetric matrix with the eigenvalues of the pairwise weights
        negated *= np.minimum.outer(sizes, sizes)
        negated -= np.diag(negated.sum(axis=1))
        negated /= np.sqrt(np.outer(sizes, sizes))
    return -np.linalg.eigvalsh(negated)[::-1].astype(np.float64)


def stable_factors(topology: Graph, bits: int, overlap: bool) -> tuple[float, float]:
    """Return the factor on the weights, and the share of its distance that a copy moves per step.

    A share s scales an oscillation from step to step by s / (2 - s), and leaves the slow mixing
    as strong as it is, like the second-order diffusion of Muthukrishnan, Ghosh and Schultz (1998).
    Its delay is safe only for real eigenvalues; otherwise the weights shrink.
    """
    rows = [row for step in range(topology.period) for row in _rows(topology, step)]
    largest = 2 - 2 * min(row.own_weight for row in rows)  # by Gershgorin's theorem
    damped = min(largest, _MAX_EIGENVALUE.get(bits, 2))
    if not overlap or bits == 2:
        return damped / largest, 1.0
    if is_symmetric(topology):
        share = 2 * _MAX_LATE_EIGENVALUE / (_LATE_GAIN * largest + _MAX_LATE_EIGENVALUE)
        return _LATE_GAIN, min(1.0, share)
    return min(1.0, _MAX_LATE_EIGENVALUE / largest), 1.0


def distances(graph: Graph, origin: int) -> dict[int, int]:
    """Return the hops to each node that `origin` can reach."""
    found, queue = {origin: 0}, [origin]
    for node in queue:
        _, sources, _, weights = graph.neighbors(node, 0)
        for other, weight in zip(sources, weights, strict=True):
            if weight and other not in found:
                found[other] = found[node] + 1
                queue.append(other)
    return found
