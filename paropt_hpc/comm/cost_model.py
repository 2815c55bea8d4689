"""Choose the fastest all-reduce, by a cost model or by a table measured on the machine.

The model predicts the seconds for n bytes and P ranks on N nodes of up to R ranks. ``a`` is the
latency of a message in seconds, ``b`` its bandwidth in bytes per second:

==================  ============================================================================
ring                ``2 (P-1) (a + n / (P b))``: ``a`` is the mean latency around the ring, which
                    leaves each node once, ``b`` the bandwidth of the slowest link
recursive_doubling  ``d (a + n / b)`` with ``d = floor(log2 P)``, plus ``2 (a + n / b)`` if P is
                    not a power of two. The first ``log2 R`` steps are inside a node; in the others
                    the ranks of a node share a link: ``n R`` for ``n``
shared              ``3 s + 4 n / m``: three synchronisations, and four passes over memory
hierarchical        shared, plus the faster of ring and recursive doubling between N leaders
==================  ============================================================================

``s`` is the latency and ``m`` the bandwidth per rank of a node's shared memory. The formulas of the
first two are those of Thakur, Rabenseifner and Gropp (Int. J. High Perform. Comput. Appl. 19(1),
2005) without the term for arithmetic, which is negligible beside memory access. For the sparse
all-reduce see :func:`paropt_hpc.exchange.sparse_ranges.choose_scheme`.
"""

from __future__ import annotations

import json
import math
import os
import sys
from dataclasses import asdict, dataclass, field, replace
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from paropt_hpc._deprecation import old_members
from paropt_hpc.errors import ConfigError, on_every_rank

if TYPE_CHECKING:
    from mpi4py import MPI

__all__ = [
    "ALGORITHMS",
    "Choice",
    "CostModel",
    "Link",
    "Shape",
    "Table",
    "agreed_table",
    "shape_key",
    "table_path",
]

ALGORITHMS = ("mpi", "ring", "recursive_doubling", "halving_doubling", "shared", "hierarchical")

_VERSION = 1
_FLAT = ("recursive_doubling", "ring", "halving_doubling")
_SHORT = 8 * 1024  # bytes; for fewer, latency counts and not bytes


class Shape(NamedTuple):
    """Numbers of ranks and nodes, from which algorithms are chosen; the same on all ranks."""

    ranks: int
    nodes: int
    node_size: int  # largest number of ranks on a node
    leaders: int  # per node
    shares_memory: bool

    def algorithms(self) -> tuple[str, ...]:
        """Return the names of our algorithms that work here."""
        names = list(_FLAT)
        if self.shares_memory:
            names.append("shared" if self.nodes == 1 else "hierarchical")
        return tuple(names)


class Link(NamedTuple):
    """Latency and bandwidth of messages between ranks."""

    latency: float  # seconds per message
    bandwidth: float  # bytes per second and rank while all ranks send


_SLOW = Link(5e-5, 1.25e8)  # Ethernet of 1 Gbit/s


@dataclass(frozen=True)
class CostModel:
    """The cost model: latencies in seconds, bandwidths in bytes per second; see the module."""

    link_latency: float = 2e-6  # messages between nodes: 100 Gbit/s InfiniBand
    link_bandwidth: float = 12.5e9
    node_latency: float = 1e-6  # MPI messages inside a node
    node_bandwidth: float = 2e9
    memory_latency: float = 2e-7  # synchronisation of two cores through a cache line
    memory_bandwidth: float = 6e10

    def seconds(self, algorithm: str, nbytes: int, shape: Shape) -> float:
        """Predict the seconds of an all-reduce of `nbytes`; ValueError for other algorithms."""
        if algorithm == "ring":
            return self._ring(nbytes, shape)
        if algorithm == "recursive_doubling":
            return self._doubling(nbytes, shape)
        if algorithm == "halving_doubling":
            steps = shape.ranks.bit_length() - 1
            link = self.link(shape)
            pairs = bool(shape.ranks & (shape.ranks - 1))
            volume = 2 * nbytes * (1.02 - 0.5**steps + pairs)
            return 2 * (steps + pairs) * link.latency + volume / link.bandwidth
        memory = 3 * self.memory_latency + 4 * nbytes / self.memory_bandwidth
        if algorithm == "shared":
            return memory
        if algorithm == "hierarchical":
            leaders = Shape(shape.nodes, shape.nodes, 1, 1, shares_memory=False)
            return memory + min(self.seconds(name, nbytes, leaders) for name in _FLAT)
        raise ValueError(f"algorithm must have a cost model, got {algorithm!r}")

    def _ring(self, nbytes: int, shape: Shape) -> float:
        # Each chunk passes all links in turn, and ranks do not wait for each other between steps.
        # So the mean latency and the smallest bandwidth count.
        between = shape.nodes if shape.nodes > 1 else 0
        inside = shape.ranks - between
        latency = (between * self.link_latency + inside * self.node_latency) / shape.ranks
        slowest = self.node_bandwidth if inside else math.inf
        bandwidth = min(slowest, self.link_bandwidth if between else math.inf)
        return 2 * (shape.ranks - 1) * (latency + nbytes / (shape.ranks * bandwidth))

    def _doubling(self, nbytes: int, shape: Shape) -> float:
        steps = shape.ranks.bit_length() - 1
        if shape.ranks & (shape.ranks - 1):
            steps += 2  # surplus ranks send their vector to a neighbour and receive the result
        inside = steps if shape.nodes == 1 else shape.node_size.bit_length() - 1
        step = self.node_latency + nbytes / self.node_bandwidth
        across = self.link_latency + nbytes * shape.node_size / self.link_bandwidth
        return inside * step + (steps - inside) * across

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
        """Return the algorithm with the least predicted time."""
        return min(shape.algorithms(), key=lambda name: self.seconds(name, nbytes, shape))


@dataclass(frozen=True)
@old_members("save")
class Table:
    """The fastest algorithms as measured, by shape and size."""

    # Key: shape as "ranks x nodes x leaders". Value: (largest size in bytes, algorithm), sizes
    # ascending; the last algorithm is also for all larger sizes.
    choices: dict[str, list[tuple[int, str]]]
    # Key: shape. Value: latency and bandwidth of messages.
    links: dict[str, Link] = field(default_factory=dict)

    def link(self, shape: Shape) -> Link | None:
        """Return the measured link; None if this shape was not measured."""
        return self.links.get(shape_key(shape))

    def choose(self, nbytes: int, shape: Shape) -> str | None:
        """Return the fastest algorithm for a size; None if this shape was not measured."""
        rows = self.choices.get(shape_key(shape), [])
        name = next(
            (name for limit, name in rows if nbytes <= limit), rows[-1][1] if rows else None
        )
        return name if name in (*shape.algorithms(), "mpi") else None

    def reach(self, algorithm: str, shape: Shape) -> int | None:
        """Return the size in bytes up to which an algorithm is chosen; None for every size."""
        rows = self.choices.get(shape_key(shape), [])
        limit = 0
        for upto, name in rows:
            if name != algorithm:
                return limit
            limit = upto
        return None

    def merged(self, other: Table) -> Table:
        """Return this table, updated with the shapes of `other`."""
        return Table({**self.choices, **other.choices}, {**self.links, **other.links})

    def to_json(self) -> str:
        """Return the table as text for `load`."""
        return json.dumps({"version": _VERSION, **asdict(self)}, indent=1) + "\n"

    @classmethod
    def load(cls, path: Path) -> Table:
        """Read a table; raise :class:`ConfigError` if it is invalid."""
        try:
            content = json.loads(path.read_text())
            if content["version"] != _VERSION:
                raise ValueError(f"version {content['version']}, expected {_VERSION}")
            choices = {
                str(key): [(int(limit), _known(name)) for limit, name in rows]
                for key, rows in content["choices"].items()
            }
            links = {
                str(key): Link(float(latency), float(bandwidth))
                for key, (latency, bandwidth) in content.get("links", {}).items()
            }
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
            raise ConfigError(
                f"{path} is not a table of collectives ({type(error).__name__}: {error}); measure "
                "a new one with paropt tune-comm, or remove the file"
            ) from error
        return cls(choices, links)


def table_path() -> Path:
    """Return the path of this machine's table: ``PAROPT_TUNING``, else in the user's cache."""
    named = os.environ.get("PAROPT_TUNING")
    if named:
        return Path(named)
    cache = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    return Path(cache) / "paropt-hpc" / "collectives.json"


class SizeRange(NamedTuple):
    """How vectors of up to `limit` bytes are reduced."""

    limit: int
    algorithm: str
    narrow: str  # the algorithm for 16-bit floats
    between: str  # the algorithm between the nodes of a hierarchical all-reduce
    stripes: int  # of that; the ring has one for each rank of the largest node


class Choice:
    """Chooses the algorithm for each size on one communicator; local, the same on all ranks.

    Parameters
    ----------
    shape : Shape
    table : Table, optional
        Measurements for any shapes.
    native : bool
        Whether the native module is available; without it only ``"ring"`` and ``"mpi"`` work.
    """

    def __init__(
        self,
        shape: Shape,
        table: Table | None = None,
        *,
        native: bool = True,
        smallest: int | None = None,
    ) -> None:
        self._shape = shape
        self._table = table
        self._native = native
        measured = None if table is None else table.link(shape)
        self._measured = measured is not None or shape.nodes == 1
        model = CostModel()
        self._model = model if measured is None else model.measured(measured, shape)
        self._smallest = smallest or shape.node_size
        rows = [] if table is None else table.choices.get(shape_key(shape), [])
        limits = sorted({*(1 << power for power in range(4, 36)), *(max(0, n) for n, _ in rows)})
        ranges = [self._range(limit) for limit in limits] if native and shape.ranks > 1 else []
        self.plan = [[*same][-1] for _, same in groupby(ranges, lambda one: one[1:])]

    def _range(self, nbytes: int) -> SizeRange:
        shape = self._shape
        measured = self._table.choose(nbytes, shape) if self._table else None
        algorithm = narrow = measured or self._model.choose(nbytes, shape)
        if shape.nodes > 1 and nbytes > _SHORT:
            narrow = (
                "hierarchical_narrow" if shape.node_size > 1 and shape.shares_memory else "ring"
            )
        between = self._model.choose(nbytes, Shape(shape.nodes, shape.nodes, 1, 1, False))
        at_once = min(self._smallest, nbytes // _SHORT)
        in_turns = min(shape.node_size, nbytes // (shape.nodes << 18))
        return SizeRange(nbytes, algorithm, narrow, between, max(shape.leaders, at_once, in_turns))

    def choose(self, algorithm: str, nbytes: int, *, narrow: bool = False) -> str:
        """Return `algorithm`, or for ``"auto"`` the fastest for a buffer of `nbytes`.

        Raises
        ------
        ValueError
            The algorithm is unknown.
        ConfigError
            The algorithm cannot be used here.
        """
        if algorithm == "nccl":
            raise ConfigError(
                "algorithm 'nccl' is for arrays on a GPU, got one on the host; use 'auto'"
            )
        if algorithm not in ("auto", *ALGORITHMS):
            raise ValueError(
                f"algorithm must be one of auto, {', '.join(ALGORITHMS)}, got {algorithm!r}"
            )
        if self._shape.ranks == 1:
            return algorithm
        if algorithm == "auto":
            if not self._native:
                return "ring"
            found = next((one for one in self.plan if nbytes <= one.limit), self.plan[-1])
            return found.narrow if narrow else found.algorithm
        self._check(algorithm)
        return algorithm

    def ours(self, nbytes: int) -> str:
        """Return the fastest of our algorithms, which give the same bits on all ranks."""
        chosen = self.choose("auto", nbytes)
        return self._model.choose(nbytes, self._shape) if chosen == "mpi" else chosen

    def predicted(self, nbytes: int) -> tuple[Link, float]:
        """Return the link, and the predicted seconds of our dense all-reduce of `nbytes`.

        This is for sparse exchanges, which are used on slow networks. So a network between nodes
        that was not measured is assumed to be Ethernet of 1 Gbit/s.
        """
        model = self._model if self._measured else self._model.measured(_SLOW, self._shape)
        name = model.choose(nbytes, self._shape) if self._native else "ring"
        return model.link(self._shape), model.seconds(name, nbytes, self._shape)

    def seconds(self, algorithm: str, nbytes: int) -> float:
        """Predict the seconds of an all-reduce; ``"mpi"`` is assumed to be as fast as the ring."""
        if self._shape.ranks == 1:
            return 0.0
        name = "ring" if algorithm == "mpi" else algorithm
        return self._model.seconds(name, nbytes, self._shape)

    def shared_reach(self) -> int:
        """Return the size in bytes up to which ``"auto"`` is ``"shared"`` on one node."""
        reach = None if self._table is None else self._table.reach("shared", self._shape)
        return sys.maxsize if reach is None else reach

    def _check(self, algorithm: str) -> None:
        if algorithm in ("mpi", "ring"):
            return
        if not self._native:
            raise ConfigError(f"algorithm {algorithm!r} needs the native module; use 'ring'")
        if algorithm not in _FLAT and not self._shape.shares_memory:
            raise ConfigError(f"algorithm {algorithm!r} needs shared memory; use 'ring'")
        if algorithm == "shared" and self._shape.nodes > 1:
            raise ConfigError("algorithm 'shared' works inside one node; use 'hierarchical'")


def agreed_table(comm: MPI.Intracomm) -> Table | None:
    """Read the measured table on rank 0, and return it on all ranks; None without one; collective.

    Raises
    ------
    ConfigError
        On every rank, if the table is invalid.
    """
    found: Table | Exception | None = None
    if comm.Get_rank() == 0:
        try:
            path = table_path()
            found = Table.load(path) if path.exists() else None
        except Exception as error:
            found = error
    found = comm.bcast(found)
    if isinstance(found, Exception):
        raise on_every_rank(found)
    return found


def shape_key(shape: Shape) -> str:
    """Return the key of a shape in a table."""
    return f"{shape.ranks} x {shape.nodes} x {shape.leaders}"


def _known(name: Any) -> str:
    if name not in ALGORITHMS:
        raise ValueError(f"unknown algorithm {name!r}")
    return str(name)
