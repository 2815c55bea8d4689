"""The table of ``--profile``."""

from textwrap import wrap

from paropt_hpc.accel.call_sites import site_text
from paropt_hpc.accel.records import TAKEN, Key, Records, Route, Totals

_HEADS = ("call site", "size", "calls", "seconds", "share", "waiting", "sent", "route or call")
_SHOWN_ROWS = 10
_WIDTH = 100
_UNSEEN = (
    "Not seen: Waitall, Waitany, Test, windows, files, calls from C, and rewrapped communicators."
)


def table(records: Records, run: float) -> list[str]:
    """Return the lines for a run of so many seconds, with the busiest rows first."""
    rows = sorted(records.rows.items(), key=lambda row: -row[1].seconds)
    whole = records.whole()
    title = f"the visible communication took {whole.seconds:.2f} of {run:.2f} s on rank 0"
    if whole.setup:
        title += f", and the setup of sums {whole.setup:.2f} s"
    cells = [(site_text(key.site), *_cells(key, totals, run)) for key, totals in rows[:_SHOWN_ROWS]]
    others = []
    if rest := dict(rows[_SHOWN_ROWS:]):
        figures = _cells(Key(None, Route(""), None), sum(rest.values(), Totals()), run)
        cells.append((f"{len(rest)} more", *figures))
        names = dict.fromkeys(key.route.name for key in rest)
        others = wrap(f"The last row has: {', '.join(names)}.", _WIDTH)
    return [title, *(_aligned([_HEADS, *cells]) if cells else []), *others, _UNSEEN]


def _cells(key: Key, totals: Totals, run: float) -> tuple[str, ...]:
    size = "-" if key.size_class is None else bytes_text(totals.nbytes // totals.calls)
    times = f"{totals.seconds:.3f}", f"{totals.seconds / run:.1%}"
    is_taken = key.route in TAKEN
    details = (f"{totals.waiting:.3f}", bytes_text(totals.sent)) if is_taken else ("-", "-")
    return size, str(totals.calls), *times, *details, key.route.name


def bytes_text(nbytes: float) -> str:
    """Return a number of bytes with a decimal unit."""
    for unit, name in (1e9, "GB"), (1e6, "MB"), (1e3, "kB"):
        if nbytes >= unit:
            return f"{nbytes / unit:.1f} {name}"
    return f"{nbytes:.0f} B"


def _aligned(rows: list[tuple[str, ...]]) -> list[str]:
    first, *widths = (max(map(len, column)) for column in zip(*rows, strict=True))
    return [
        "  ".join([site.ljust(first), *map(str.rjust, figures, widths), route]).rstrip()
        for site, *figures, route in rows
    ]
