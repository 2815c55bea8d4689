"""Predict the seconds of the all-reduces of ``csrc/collectives``.

There are n bytes, and P ranks on N nodes of up to R consecutive ranks. ``a`` is the latency of a
message in seconds, ``b`` its bandwidth in bytes per second, and ``d = floor(log2 P)``:

==================  ============================================================================
ring                ``2 (P-1) (a + n / (P b))``: ``a`` is the mean latency around the ring, which
                    leaves each node once, ``b`` the bandwidth of the slowest link
recursive_doubling  ``d (a + n / b)``
halving_doubling    ``2 d a + 2 (1 - 2^-d) n / b``
shared              ``s + (R+3) n / m`` for short vectors, else ``2 s + (6 - 4/R) n / m``, and
                    ``2 s`` for each further round
hierarchical        a reduce-scatter and an all-gather in shared memory, ``2 s + (5 - 1/R) n / m``
                    and further rounds, plus one of the first three for each stripe on N nodes.
                    A ring overlaps with the work in shared memory
==================  ============================================================================

Both kinds of doubling take ``2 (a + n / b)`` more if P is not a power of two. In their steps
between nodes, R ranks share a link. ``s`` is the time in which the ranks of a node synchronise, and
``m`` a rank's share of the memory bandwidth; both depend on R. The first three formulas follow
Thakur, Rabenseifner and Gropp (Int. J. High Perform. Comput. Appl. 19(1), 2005).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

FLAT = ("recursive_doubling", "ring", "halving_doubling")

# Bytes, as in shared_allreduce.cpp and shared_group.hpp.
_ONE_SHOT = 8 * 1024  # that a rank reads from all others at once
_CARRIED = 256 * 1024  # of a reduce-scatter with a single synchronisation
_ROUND = 512 * 1024
_OVERLAPPED = 1024  # per rank, as in lane_reduce.cpp

_MIN_STRIPE = 256  # bytes; shorter stripes only multiply the packets
_FEW_STRIPES = 8
_MIN_TURN = 256 * 1024  # bytes beside which the latency of a step does not count
_MAX_SWAPPED = 128 * 1024
_HEADER = 80  # bytes that the network and MPI add to a message
# The ring wins a near tie: it sends only to neighbours, which suits oversubscribed switches.
_NEAR_TIE = 1.02
# Between full nodes the slow network counts for more, since only there can a flat algorithm
# overtake a hierarchical one that is not the best.
_FAST_WEIGHT = 0.6


class Shape(NamedTuple):
    """Numbers of ranks and nodes, from which algorithms are chosen; the same on all ranks."""

    ranks: int
    nodes: int
    node_size: int  # largest number of ranks on a node
    leaders: int  # per node
    shares_memory: bool

    @property
    def has_levels(self) -> bool:
        """Whether there is something to sum both in shared memory and between nodes."""
        return self.shares_memory and self.nodes > 1 and self.node_size > 1

    def algorithms(self) -> tuple[str, ...]:
        """Return the names of our algorithms that work here, and differ from each other."""
        if self.shares_memory and self.nodes == 1:
            return (*FLAT, "shared")
        return (*FLAT, "hierarchical") if self.has_levels else FLAT


class Link(NamedTuple):
    """Latency and bandwidth of messages between ranks."""

    latency: float  # seconds per message
    bandwidth: float  # bytes per second and rank while all ranks send


class Levels(NamedTuple):
    """How a hierarchical all-reduce runs."""

    between: str  # the algorithm between the nodes
    stripes: int
    smallest: int  # ranks of the smallest node, which handle the stripes in turns


@dataclass(frozen=True)
class CostModel:
    """The cost model: latencies in seconds, bandwidths in bytes per second; see the module."""

    link_latency: float = 2e-6  # messages between nodes: 100 Gbit/s InfiniBand
    link_bandwidth: float = 12.5e9
    node_latency: float = 1e-6  # MPI messages inside a node
    node_bandwidth: float = 2e9
    memory_latency: float = 2e-7  # synchronisation of two cores through a cache line
    memory_bandwidth: float = 6e10  # bytes that one core reads and writes
    total_memory_bandwidth: float = 4e11  # the same for all cores of a node
    flag_seconds: float = 1e-8  # to read the flag of one more rank; the cache misses overlap
    # A link that was fitted to all-reduces includes their headers and the memory traffic of their
    # sums. To the nominal figures of a network, the model adds both.
    nominal: bool = False

    def seconds(
        self, algorithm: str, nbytes: int, shape: Shape, levels: Levels | None = None
    ) -> float:
        """Predict the seconds of an all-reduce of `nbytes`; ValueError for other algorithms.

        By default, `levels` are the best ones for this model and equal nodes.
        """
        if algorithm in FLAT:
            sums = self._sums(algorithm, nbytes, shape.ranks) / self._memory_rate(shape.node_size)
            return self._messages(algorithm, nbytes, shape) + sums
        if algorithm not in ("shared", "hierarchical", "hierarchical_narrow"):
            raise ValueError(f"algorithm must have a cost model, got {algorithm!r}")
        if algorithm == "shared" or shape.nodes == 1:
            return self._shared(nbytes, shape.node_size)
        levels = levels or best_levels([self], nbytes, shape, shape.node_size)
        if algorithm == "hierarchical_narrow":
            levels = Levels("ring", shape.node_size, levels.smallest)
        inside = self._inside(nbytes, shape.node_size, levels.stripes)
        messages, sums = self._between(nbytes, shape, levels)
        even = 4 * shape.node_size * shape.nodes <= 5 * shape.ranks
        overlaps = algorithm == "hierarchical" and levels.between == "ring" and even
        if overlaps and nbytes >= _OVERLAPPED * shape.ranks:  # with all chunks but one
            inside += self._in_memory(3 * shape.nodes, 0, shape.node_size)
            return inside / shape.nodes + max(messages, inside - inside / shape.nodes) + sums
        return inside + messages + sums

    def link(self, shape: Shape) -> Link:
        """Return latency and bandwidth per rank while all ranks send."""
        if shape.nodes == 1:
            return Link(self.node_latency, self.node_bandwidth)
        return Link(self.link_latency, self.link_bandwidth / shape.node_size)

    def measured(self, link: Link, shape: Shape) -> CostModel:
        """Return this model with a measured link in place of the default."""
        if shape.nodes == 1:
            return replace(self, node_latency=link.latency, node_bandwidth=link.bandwidth)
        bandwidth = link.bandwidth * shape.node_size
        return replace(self, link_latency=link.latency, link_bandwidth=bandwidth)

    def choose(self, nbytes: int, shape: Shape) -> str:
        """Return the algorithm for a network that is known to be this one."""
        return best_algorithm([self], nbytes, shape)

    def _messages(self, algorithm: str, nbytes: float, shape: Shape) -> float:
        if algorithm == "ring":
            return self._ring(nbytes, shape)
        return self._doubling(nbytes, shape, halves=algorithm == "halving_doubling")

    def _ring(self, nbytes: float, shape: Shape) -> float:
        # Each chunk passes all links in turn, and ranks do not wait for each other between steps.
        # So the mean latency and the smallest bandwidth count.
        between = shape.nodes if shape.nodes > 1 else 0
        inside = shape.ranks - between
        latency = (between * self.link_latency + inside * self.node_latency) / shape.ranks
        slowest = self.node_bandwidth if inside else math.inf
        bandwidth = min(slowest, self.link_bandwidth if between else math.inf)
        chunk = nbytes / shape.ranks + self.nominal * _HEADER
        return 2 * (shape.ranks - 1) * (latency + chunk / bandwidth)

    def _doubling(self, nbytes: float, shape: Shape, *, halves: bool) -> float:
        def step(length: float, block: int) -> float:
            """Return the seconds of messages within aligned blocks of so many ranks."""
            if shape.nodes == 1 or math.gcd(shape.ranks, shape.node_size) % block == 0:
                return self.node_latency + length / self.node_bandwidth
            length += self.nominal * _HEADER
            return self.link_latency + length * shape.node_size / self.link_bandwidth

        steps = shape.ranks.bit_length() - 1
        # Surplus ranks send their vector to a neighbour and receive the result.
        pairs = shape.ranks > 1 << steps
        seconds = 2 * step(nbytes, 2) if pairs else 0.0
        for index in range(steps):
            block = 1 << (steps + pairs - index)
            seconds += 2 * step(nbytes / (2 << index), block) if halves else step(nbytes, block)
        return seconds

    def _sums(self, algorithm: str, nbytes: float, ranks: int) -> float:
        """Return the bytes that the busiest rank reads and writes to add what it receives."""
        steps = ranks.bit_length() - 1
        pairs = ranks > 1 << steps
        vectors = {
            "ring": 1 - 1 / ranks,
            "recursive_doubling": pairs + steps,
            "halving_doubling": pairs + 1 - 1 / (1 << steps),
        }
        return self.nominal * 3 * nbytes * vectors[algorithm]

    def _memory_rate(self, ranks: int) -> float:
        return min(self.memory_bandwidth, self.total_memory_bandwidth / ranks)

    def _in_memory(self, synchronisations: float, touched: float, ranks: int) -> float:
        each = self.memory_latency + (ranks - 1) * self.flag_seconds
        return synchronisations * each + touched / self._memory_rate(ranks)

    def _shared(self, nbytes: int, ranks: int) -> float:
        if nbytes * (ranks - 1) <= _ONE_SHOT:
            return self._in_memory(1, (ranks + 3) * nbytes, ranks)
        return self._in_memory(2 * max(1, nbytes / _ROUND), (6 - 4 / ranks) * nbytes, ranks)

    def _inside(self, nbytes: int, ranks: int, stripes: int) -> float:
        """Return the seconds of a hierarchical all-reduce inside a node."""
        gather = self._in_memory(1, 2 * nbytes, ranks) if ranks > 1 else 0.0
        if stripes < ranks:  # ranks without a stripe share the sums by an all-reduce
            return self._shared(nbytes, ranks) + gather
        rounds = 0 if nbytes <= _CARRIED else max(1, nbytes / _ROUND)
        return self._in_memory(1 + 2 * rounds, (3 - 1 / ranks) * nbytes, ranks) + gather

    def _between(self, nbytes: float, shape: Shape, levels: Levels) -> tuple[float, float]:
        """Return the seconds of messages and of sums between the nodes."""
        algorithm, stripes, smallest = levels
        if algorithm == "ring":
            # A node's chunk grows with its ranks, and each link carries all chunks but one.
            nbytes *= (1 - smallest / shape.ranks) / (1 - 1 / shape.nodes)
        turns = -(-stripes // smallest)
        # Each turn pays the latencies, except in a ring. All stripes pass through one link.
        latency = self.link_latency * (1 if algorithm == "ring" else turns)
        link = Link(latency, self.link_bandwidth / stripes)
        team = Shape(shape.nodes, shape.nodes, 1, 1, shares_memory=False)
        messages = self.measured(link, team)._messages(algorithm, nbytes / stripes, team)
        sums = self._sums(algorithm, nbytes / stripes, shape.nodes)
        rate = min(self._memory_rate(shape.node_size), self._memory_rate(smallest) / turns)
        return messages, sums / rate


def best_algorithm(
    models: Sequence[CostModel], nbytes: int, shape: Shape, levels: Levels | None = None
) -> str:
    """Return the algorithm for a network that may be any of `models`."""
    if shape.nodes == 1 and shape.shares_memory:
        return "shared"
    if shape.ranks <= 2:
        # Both send the same bytes. Doubling has half the latencies, and the ring half the sums.
        return "recursive_doubling" if nbytes <= _MAX_SWAPPED else "ring"
    # A flat algorithm sends more over each link. For short vectors it can save a latency, by
    # pairing surplus ranks inside the nodes.
    if shape.has_levels and nbytes > 2 * _ONE_SHOT:
        return "hierarchical"
    names = ("hierarchical", "recursive_doubling") if shape.has_levels else FLAT
    return _least_regret(models, names, lambda on, name: on.seconds(name, nbytes, shape, levels))


def best_levels(models: Sequence[CostModel], nbytes: int, shape: Shape, smallest: int) -> Levels:
    """Return how to run a hierarchical all-reduce on a network that may be any of `models`."""
    if shape.nodes == 1:
        return Levels("ring", shape.node_size, smallest)
    stripes = _stripes(nbytes, shape, smallest)
    levels = {name: Levels(name, stripes, smallest) for name in FLAT if name != "ring"}
    levels["ring"] = Levels("ring", shape.node_size, smallest)

    def seconds(model: CostModel, name: str) -> float:
        return model.seconds("hierarchical", nbytes, shape, levels[name])

    return levels[_least_regret(models, FLAT, seconds, _FAST_WEIGHT)]


def _stripes(nbytes: int, shape: Shape, smallest: int) -> int:
    """Return the stripes for either kind of doubling; few values, to keep a plan short."""
    turns = -(-shape.node_size // smallest)
    if nbytes > _MIN_TURN * turns * (shape.nodes.bit_length() - 1):
        return shape.node_size
    if nbytes <= _FEW_STRIPES * _MIN_STRIPE:
        return shape.leaders
    at_once = (min(_FEW_STRIPES, smallest), smallest)
    return max([shape.leaders, *(count for count in at_once if nbytes > count * _MIN_STRIPE)])


def _least_regret(
    models: Sequence[CostModel],
    names: Sequence[str],
    seconds: Callable[[CostModel, str], float],
    weight: float = 1.0,
) -> str:
    """Return the name whose worst ratio to the fastest one, over all models, is the least.

    Losses on all models but the first count with `weight`.
    """
    regret = dict.fromkeys(names, 0.0)
    for model in models:
        times = [seconds(model, name) for name in names]
        best = min(times) or 1.0  # no bytes take no time on a link without latency
        factor = 1 if model is models[0] else weight
        for name, time in zip(names, times, strict=True):
            regret[name] = max(regret[name], 1 + (time / best - 1) * factor)
    if regret.get("ring", math.inf) <= _NEAR_TIE:
        return "ring"
    return min(names, key=regret.__getitem__)
