"""The records and the table of ``--profile``. Printing needs no message, nor a running MPI."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from threading import Lock
from time import perf_counter
from typing import TYPE_CHECKING, Any

from paropt_hpc.accel.call_sites import Site, call_site, site_text
from paropt_hpc.accel.notices import is_first_rank, notify

if TYPE_CHECKING:
    from paropt_hpc.comm import Communicator

_HEADS = ("call site", "size", "calls", "seconds", "share", "waiting", "sent", "route")
_MAX_ROWS = 10
_EXACT, _ROUNDED = "exact", "rounded"
# The tolerance to suggest, and about what it takes for each real number.
_RTOL, _ROUNDED_BYTES, _CODEC_SECONDS = 1e-4, 2.25, 1e-9
_MIN_SAVING = 0.05  # the share of the run for which rounding is worth a try

_Key = tuple[Site, int | None, str]  # with the size in bytes, and the route


@dataclass
class Totals:
    """The figures of some calls; times are in seconds."""

    calls: int = 0
    seconds: float = 0.0
    waiting: float = 0.0  # the part of `seconds` until all ranks had arrived
    setup: float = 0.0  # no part of `seconds`
    sent: int = 0  # bytes
    between_nodes: int = 0  # calls
    saving: float = 0.0  # what a tolerance is estimated to save

    def __add__(self, other: Totals) -> Totals:
        return Totals(*(value + vars(other)[name] for name, value in vars(self).items()))


class Call:
    """Measures one all-reduce."""

    def __init__(self, profile: Profile) -> None:
        self._profile = profile
        self._totals = Totals(calls=1)
        self._route = _EXACT
        self._began = perf_counter()

    def exclude_setup(self, seconds: float) -> None:
        """Count some seconds of the call as those of setting up a communicator."""
        self._totals.setup = seconds

    def allreduce(self, comm: Communicator, vector: Any, out: Any, rtol: float) -> None:
        """Sum a vector after a barrier; note waiting, bytes and what a tolerance could save."""
        from paropt_hpc.comm.allreduce.tolerance import is_rounded

        comm.barrier()
        self._totals.waiting = perf_counter() - self._began - self._totals.setup
        sent, began = comm.traffic.bytes_sent, perf_counter()
        comm.allreduce(vector, out=out, rtol=rtol)
        seconds, nodes = perf_counter() - began, comm.shape.nodes
        self._totals.sent = comm.traffic.bytes_sent - sent
        self._totals.between_nodes = nodes > 1
        if is_rounded(vector.size, vector.dtype, nodes, rtol):
            self._route = _ROUNDED
        elif is_rounded(vector.size, vector.dtype, nodes, _RTOL):
            reals = vector.nbytes // vector.real.itemsize
            saved_share = 1 - _ROUNDED_BYTES * reals / vector.nbytes
            self._totals.saving = saved_share * seconds - _CODEC_SECONDS * reals

    def end(self, nbytes: object, reason: str) -> None:
        """Record the call; a `reason` says why it was left to the library."""
        self._totals.seconds = perf_counter() - self._began - self._totals.setup
        if is_first_rank():
            size = nbytes if isinstance(nbytes, int) else None
            route = f"library: {reason}" if reason else self._route
            self._profile.add((call_site(), size, route), self._totals)


class Profile:
    """The all-reduces of this rank, by call site, size and route."""

    def __init__(self) -> None:
        self._rows: dict[_Key, Totals] = defaultdict(Totals)
        self._lock = Lock()
        self._began = perf_counter()

    def begin(self) -> Call:
        """Start to measure a call."""
        return Call(self)

    def add(self, key: _Key, totals: Totals) -> None:
        """Add to a row."""
        with self._lock:
            self._rows[key] += totals

    def report(self) -> None:
        """Print the table on rank 0."""
        notify(self.text(perf_counter() - self._began))

    def text(self, run: float) -> str:
        """Return the table for a run of so many seconds."""
        rows = sorted(self._rows.items(), key=lambda row: -row[1].seconds)
        whole = sum((totals for _, totals in rows), Totals())
        title = f"all-reduces took {whole.seconds:.2f} of {run:.2f} s on rank 0"
        if whole.setup:
            title += f", and their setup {whole.setup:.2f} s"
        cells = [
            _cells(site_text(site), size, route, totals, run)
            for (site, size, route), totals in rows[:_MAX_ROWS]
        ]
        if rest := [totals for _, totals in rows[_MAX_ROWS:]]:
            cells.append(_cells(f"{len(rest)} more", None, "", sum(rest, Totals()), run))
        table = _aligned([_HEADS, *cells]) if cells else []
        return "\n".join([title, *table, _advice({key[2] for key, _ in rows}, whole, run)])


def _advice(routes: set[str], whole: Totals, run: float) -> str:
    if whole.saving >= _MIN_SAVING * run:
        share = f"about {whole.saving / run:.0%} of the run"
        return f"A tolerance could pay: --rtol 1e-4 on the exact sums may save {share}."
    if _ROUNDED in routes:
        return "A tolerance is in use, and would not pay on further sums."
    if _EXACT not in routes:
        why = "no sum was taken from the library"
    elif not whole.between_nodes:
        why = "these sums stay on one node, where nothing is rounded"
    elif whole.waiting > max(whole.seconds / 2, _MIN_SAVING * run):
        why = "these sums mostly wait for slower ranks"
    else:
        why = f"it would save less than {_MIN_SAVING:.0%} of the run"
    return f"A tolerance would not pay: {why}."


def _cells(site: str, size: int | None, route: str, totals: Totals, run: float) -> tuple[str, ...]:
    times = f"{totals.seconds:.3f}", f"{totals.seconds / run:.1%}"
    is_taken = route in (_EXACT, _ROUNDED)
    details = (f"{totals.waiting:.3f}", _bytes_text(totals.sent)) if is_taken else ("-", "-")
    return site, _bytes_text(size), str(totals.calls), *times, *details, route


def _bytes_text(nbytes: int | None) -> str:
    if nbytes is None:
        return "-"
    for unit, name in (1e9, "GB"), (1e6, "MB"), (1e3, "kB"):
        if nbytes >= unit:
            return f"{nbytes / unit:.1f} {name}"
    return f"{nbytes} B"


def _aligned(rows: list[tuple[str, ...]]) -> list[str]:
    first, *widths = (max(map(len, column)) for column in zip(*rows, strict=True))
    return [
        "  ".join([site.ljust(first), *map(str.rjust, figures, widths), route]).rstrip()
        for site, *figures, route in rows
    ]
