"""The picture of ``paropt bench``: curves against size. Importing it needs matplotlib."""

import textwrap

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import EngFormatter, LogLocator

from paropt_hpc.experiments.bench.timing import Row, grouped

_COLUMNS = 4


def chart(rows: list[Row], title: str, threads: object) -> Figure:
    """Draw time and bus bandwidth of each collective, and the throughput of each kernel."""
    sweeps = grouped((row for row in rows if row.bus_bandwidth), lambda row: row.work)
    kernels = grouped((row for row in rows if not row.bus_bandwidth), lambda row: row.work)
    top, lines = 2 * bool(sweeps), -(-len(kernels) // _COLUMNS)
    figure = Figure(figsize=(13, 0.8 + 2.9 * (top + lines)), layout="constrained")
    grid = figure.add_gridspec(top + lines, 1)
    for line in range(top):
        places = grid[line].subgridspec(1, len(sweeps))
        for column, own in enumerate(sweeps.values()):
            draw_collective(figure.add_subplot(places[column]), own, bandwidth=line == 1)
    below = [grid[top + line].subgridspec(1, _COLUMNS) for line in range(lines)]
    for at, own in enumerate(kernels.values()):
        _draw_kernel(figure.add_subplot(below[at // _COLUMNS][at % _COLUMNS]), own, threads)
    figure.suptitle("\n".join(textwrap.fill(line, 130) for line in title.splitlines()))
    return figure


def draw_collective(axis: Axes, rows: list[Row], *, bandwidth: bool) -> None:
    """Draw the time or the bus bandwidth of each candidate; baselines are dashed."""
    for name, own in grouped(rows, lambda row: row.candidate).items():
        values = [
            (row.bus_bandwidth or 0) / 1e9 if bandwidth else 1e6 * row.median_s for row in own
        ]
        style = "k.--" if own[0].baseline else ".-"
        axis.plot([row.bytes for row in own], values, style, label=name)
    _finish(axis, rows[0].work, "bus bandwidth, GB/s" if bandwidth else "time, µs")


def _draw_kernel(axis: Axes, rows: list[Row], threads: object) -> None:
    for name, own in grouped(rows, lambda row: row.candidate).items():
        sizes, style = [row.bytes for row in own], ".--" if own[0].baseline else ".-"
        (line,) = axis.plot(sizes, [row.rate for row in own], style, label=name)
        if rates := [row.threaded_rate for row in own if row.threaded_rate]:
            axis.plot(
                sizes, rates, "^-", color=line.get_color(), label=f"{name}, {threads} threads"
            )
    if copies := {row.bytes: row.copy_rate for row in rows if row.copy_rate}:
        axis.plot(list(copies), list(copies.values()), "k.:", label="copy of memory")
    _finish(axis, rows[0].work, "GB/s")
    low, high = axis.get_ylim()
    axis.set_ylim(low / 10, high)  # room for the legend


def _finish(axis: Axes, title: str, label: str) -> None:
    axis.set(title=title, ylabel=label, xscale="log", yscale="log")
    axis.xaxis.set_major_locator(LogLocator(numticks=5))
    axis.xaxis.set_major_formatter(EngFormatter("B"))
    axis.yaxis.set_major_formatter("{x:g}")
    axis.minorticks_off()
    axis.grid(alpha=0.3)
    axis.legend(fontsize="x-small", frameon=False, ncols=1 + len(axis.lines) // 6)
