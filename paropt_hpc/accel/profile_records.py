"""What ``--profile`` keeps of a run. All times are in seconds."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import NamedTuple

from paropt_hpc.accel.call_sites import Site

MAX_ROWS = 1000  # with a call site; later calls share one row for each route
TRIED_RTOL = "1e-4"  # for sums that have no tolerance


class Route(NamedTuple):
    """How a sum was computed, or the name of another call."""

    name: str
    edit: str = ""  # what would be taken in its place


EXACT = Route("exact")
ROUNDED = Route("rounded")
NO_SAVING = Route("rtol did not help")
TAKEN = EXACT, ROUNDED, NO_SAVING


class Key(NamedTuple):
    """What the calls of a row have in common."""

    site: Site | None
    route: Route
    size_class: int | None  # the bit length of the bytes, if those are known


@dataclass
class Totals:
    """The figures of some calls."""

    calls: int = 0
    seconds: float = 0.0
    waiting: float = 0.0  # the part of `seconds` until all ranks had arrived
    setup: float = 0.0  # no part of `seconds`
    sent: int = 0  # bytes
    nbytes: int = 0  # of the arguments
    measuring: float = 0.0  # in trials; no part of `seconds`, nor of the run

    def __add__(self, other: Totals) -> Totals:
        return Totals(*(value + vars(other)[name] for name, value in vars(self).items()))


class Times(NamedTuple):
    """The same sums, computed in three ways. One that does not apply has the time of `exact`."""

    library: float = 0.0
    exact: float = 0.0
    rounded: float = 0.0

    @classmethod
    def total(cls, parts: list[Times]) -> Times:
        """Add up each way."""
        return cls(*map(sum, zip(*parts, strict=True)))


class Kind(NamedTuple):
    """Sums that are so alike that the trials of some hold for all; the same on all ranks."""

    form: Hashable  # ranks, spelling, dtype and size class
    nodes: int
    has_tolerance: bool = False
    is_emulated: bool = False


class Volume(NamedTuple):
    """The bytes of some sums. Only `nbytes` counts those that stay on one node."""

    nbytes: float = 0  # of the arrays
    filled: float = 0  # the same, times the share that an exact sum sends of them
    sent: float = 0  # by this rank
    skipped: float = 0  # what that would have been more with its zeros
    mean_sent: float = 0  # over the ranks
    mean_skipped: float = 0

    @classmethod
    def total(cls, parts: list[Volume]) -> Volume:
        """Add up each figure."""
        return cls(*map(sum, zip(*parts, strict=True)))

    def scaled_to(self, nbytes: int) -> Volume:
        """Return the figures for a sample of the arrays."""
        return Volume(*(value * nbytes / self.nbytes for value in self))


@dataclass
class Sums:
    """The sums of one kind that were taken."""

    seconds: float = 0.0  # from the arrival of all ranks
    trials: list[Times] = field(default_factory=list)
    volume: Volume = field(default_factory=Volume)
    tried: Volume = field(default_factory=Volume)  # that of the trials


class Records:
    """The rows of the table, and the trials."""

    def __init__(self) -> None:
        self.rows: dict[Key, Totals] = defaultdict(Totals)
        self.sums: dict[Kind, Sums] = defaultdict(Sums)

    def add(self, site: Site, route: Route, nbytes: int | None, totals: Totals) -> None:
        """Add a call to its row."""
        key = Key(site, route, None if nbytes is None else nbytes.bit_length())
        if len(self.rows) >= MAX_ROWS and key not in self.rows:
            key = Key(None, route, None)
        row = self.rows[key]
        row.nbytes += nbytes or 0
        for name, value in vars(totals).items():
            vars(row)[name] += value

    def whole(self) -> Totals:
        """Return the figures of all calls."""
        return sum(self.rows.values(), Totals())
