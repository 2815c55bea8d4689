"""Migration: which members leave an island, where they go, and which they replace; no MPI.

An *island* is an algorithm with its own population. *Emigrants* are copies of some of its members,
which become *immigrants* of neighbouring islands in a topology. A *round* is the time between two
migrations.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import cycle
from typing import Any, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.comm import topology as topologies
from paropt_hpc.comm.topology import Topology
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels.rng import philox
from paropt_hpc.metaheuristics.algorithms.algorithm import (
    ALGORITHMS,
    Algorithm,
    Rows,
    blocks,
    check_nbytes,
    listed_names,
    make,
    one_of,
)
from paropt_hpc.metaheuristics.algorithms.nsga2 import non_dominated_ranks
from paropt_hpc.metaheuristics.schedules import own_options
from paropt_hpc.metaheuristics.space import Space

Places = NDArray[np.intp]
_SELECTIONS = ("best", "random", "tournament")
_REPLACEMENTS = ("worse", "worst", "random", "nearest")
_ISLAND_BYTES = 500  # at least, for the objects of Python


@whole_numbers
@dataclass(frozen=True)
class Migration:
    """How islands exchange members.

    Parameters
    ----------
    topology : str or Topology
        Which islands exchange members: a name in :data:`paropt_hpc.comm.topology.TOPOLOGIES`, or a
        topology of as many islands. A time-varying one advances at each migration.
    interval : int
        Generations between two migrations.
    size : int
        Emigrants per island, at most half of its members; all its targets get the same ones.
    selection : {"best", "random", "tournament"}
        The emigrants: the best members, random ones, or the winners of tournaments of two.
    replacement : {"worse", "worst", "random", "nearest"}
        The members to replace: ``worse``, the worst ones if the immigrants are better; ``worst`` or
        ``random`` ones in any case; ``nearest``, the nearest ones if the immigrants are better.
    """

    topology: str | Topology = "ring"
    interval: int = 10
    size: int = 2
    selection: Literal["best", "random", "tournament"] = "best"
    replacement: Literal["worse", "worst", "random", "nearest"] = "worse"

    def __post_init__(self) -> None:
        if self.interval < 1 or self.size < 1:
            raise ConfigError(
                "interval and size of a migration must be at least 1, "
                f"got {self.interval} and {self.size}"
            )
        if isinstance(self.topology, str):
            one_of("topology", self.topology, topologies.TOPOLOGIES)
        one_of("selection", self.selection, _SELECTIONS)
        one_of("replacement", self.replacement, _REPLACEMENTS)

    def between(self, islands: int) -> Topology:
        """Return the topology for a number of islands."""
        if isinstance(self.topology, str):
            return topologies.make(self.topology, islands)
        if self.topology.size != islands:
            raise ConfigError(
                f"the topology is for {self.topology.size} islands, but there are {islands}"
            )
        return self.topology


class Migrants(NamedTuple):
    """Migrating members."""

    #: shape (n, d), float64
    x: Rows
    #: shape (n,) or (n, objectives), float64, finite
    f: Rows


class Emigration(NamedTuple):
    """Emigrants with their source and target."""

    #: target island; -1 if the receiver determines it
    target: int
    source: int
    #: completed rounds of the source when they left
    round: int
    guests: Migrants


def packed_emigrants(emigration: Emigration) -> Rows:
    """Return emigrants as numbers: a header of six, the rows, the values."""
    target, source, round_, (x, f) = emigration
    columns = f.shape[1] if f.ndim > 1 else 0
    head = [target, source, round_, len(x), columns, x.shape[1]]
    return np.concatenate([head, x.ravel(), f.ravel()])


def unpacked_emigrants(numbers: Rows) -> list[Emigration]:
    """Return the emigrations that are packed one after another in `numbers`."""
    emigrations, at = [], 0
    while at < len(numbers):
        target, source, round_, n, columns, d = (int(value) for value in numbers[at : at + 6])
        middle = at + 6 + n * d
        end = middle + n * max(1, columns)
        x, f = numbers[at + 6 : middle].reshape(n, d), numbers[middle:end]
        guests = Migrants(x, f.reshape(n, columns) if columns else f)
        emigrations.append(Emigration(target, source, round_, guests))
        at = end
    return emigrations


def between_groups(topology: Topology, groups: Sequence[int]) -> Topology:
    """Return which group sends to which, from the topology and the group of each island."""
    steps = (
        {
            (groups[source], group)
            for island, group in enumerate(groups)
            for source in topology.neighbors(island, step).sources
            if groups[source] != group
        }
        for step in range(topology.period)
    )
    return Topology(f"{topology.name} of groups", max(groups) + 1, steps)


@whole_numbers
def make_islands(
    names: str | Sequence[str], space: Space, count: int, *, seed: int = 0, **options: Any
) -> list[Algorithm]:
    """Return an algorithm for each of `count` islands, with different seeds.

    Parameters
    ----------
    names : str or sequence of str
        In :data:`.ALGORITHMS`; several are assigned to the islands in turn.
    space : Space
    count : int
        At least 1.
    seed : int
        Determines the seeds of all islands.
    options
        Options of every algorithm, as for :func:`.make`. Those of a schedule, such as `steps` and
        `cooling` of ``sa`` or `budget` and `restart` of ``lshade``, go to their own islands only.
    """
    if count < 1:
        raise ConfigError(f"there must be at least 1 island, got {count}")
    listed = [names] if isinstance(names, str) else list(names)
    unknown = [name for name in listed if name not in ALGORITHMS]
    if unknown or not listed:
        raise ConfigError(
            f"algorithm must be one of {listed_names(ALGORITHMS)}, "
            f"got {unknown[0] if unknown else listed!r}"
        )
    check_nbytes(_ISLAND_BYTES * min(count, 2**64), f"a count of {count:,} islands", "use fewer")
    seeds = [int(philox(seed, "island", i).integers(1 << 62)) for i in range(count)]
    if count == 1:
        seeds = [seed]  # one island gives the result of the algorithm alone
    return [
        make(name, space, seed=own, **own_options(name, listed, options))
        for name, own in zip(cycle(listed), seeds)
    ]


def emigrants(algorithm: Algorithm, migration: Migration, rng: np.random.Generator) -> Migrants:
    """Return copies of the members that leave.

    At most half of the population, and only evaluated and feasible members.
    """
    x, f = algorithm.population()
    members = fit_members(algorithm)
    count = min(migration.size, max(1, len(f) // 2), len(members))
    if count == 0:
        return Migrants(np.empty((0, x.shape[1])), np.empty(0))
    chosen = _select(members, f, count, migration.selection, rng)
    return Migrants(x[chosen], f[chosen])


def fit_members(algorithm: Algorithm) -> Places:
    """Return the indices of the members that are evaluated and feasible."""
    _, f = algorithm.population()
    fit = np.isfinite(f.reshape(len(f), -1)).all(axis=1)
    violation = algorithm._paropt_violation
    if violation is not None:
        fit &= violation == 0
    return np.flatnonzero(fit)


def _select(
    members: Places, f: Rows, count: int, selection: str, rng: np.random.Generator
) -> Places:
    if selection == "random":
        return rng.choice(members, count, replace=False)
    if selection == "tournament":
        pairs: Places = rng.choice(members, (2, count))
        first, second = pairs
        wins = f[first] <= f[second]
        return np.where(wins if wins.ndim == 1 else wins.all(axis=1), first, second)
    if f.ndim > 1:  # of several objectives: random members of the first front
        members = members[non_dominated_ranks(f[members]) == 0]
        return _select(members, f[:, 0], min(count, len(members)), "random", rng)
    best_first: Places = members[np.argsort(f[members], kind="stable")]
    return best_first[:count]


def admit(
    algorithm: Algorithm, guests: Migrants, migration: Migration, rng: np.random.Generator
) -> None:
    """Replace members of a population by the immigrants from one island."""
    x, f = guests
    if len(x) == 0:
        return
    if migration.replacement == "worse":
        algorithm.inject(x, f)
        return
    mine, values = algorithm.population()
    keys = values if values.ndim == 1 else values.sum(axis=1)
    news = f if f.ndim == 1 else f.sum(axis=1)
    best_first = np.argsort(news, kind="stable")[: len(mine)]
    x, f, news = x[best_first], f[best_first], news[best_first]
    if migration.replacement == "worst":
        where = np.argsort(keys, kind="stable")[::-1][: len(x)]
    elif migration.replacement == "random":
        where = rng.choice(len(mine), len(x), replace=False)
    else:
        scale = algorithm.space.upper - algorithm.space.lower
        where = np.array([_nearest(mine, guest, scale) for guest in x])
        # If several immigrants are nearest to one member, the best replaces it.
        wins = (news < keys[where]) & _first_of_each(where)
        x, f, where = x[wins], f[wins], where[wins]
    if len(x):
        algorithm.inject(x, f, where)


def _nearest(mine: Rows, guest: Rows, scale: Rows) -> int:
    """Return the index of the nearest member, with distances relative to `scale`."""
    squares = [(((rows - guest) / scale) ** 2).sum(axis=1) for rows in blocks(mine)]
    return int(np.concatenate(squares).argmin())


def _first_of_each(where: Places) -> NDArray[np.bool_]:
    first = np.zeros(len(where), bool)
    first[np.unique(where, return_index=True)[1]] = True
    return first
