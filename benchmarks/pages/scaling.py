"""Collectives on simulated ranks."""

from harness.layout import save, table, wrapped
from harness.results import read
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator
from scale import agreement
from scale import bench_scale as scale

NEAR = 1.1  # a choice this near to the best one counts as right

LENGTH, LINK = 1_000_000, "10 Gbit/s"  # of the table
SCHEMES = {  # columns of the table
    "sparse-allgather": "all-gather",
    "sparse-split": "split",
    "sparse-reselect": "reselect",
    "gossip-one-peer": "gossip, one peer",
}


def simulated() -> dict:
    """Return the rows that have a time, by case."""
    rows = read("scale")["rows"]
    return {tuple(row[key] for key in scale.CASE): row for row in rows if row["seconds"]}


def texts() -> dict[str, str]:
    """Return how well the model chooses, and the table of sparse sums."""
    times = simulated()
    ratios = [case.ratio for case in agreement.compare(times)]
    text = (
        'The cost model of `algorithm="auto"` picks an algorithm '
        f"within {NEAR - 1:.0%} of the fastest in "
        f"{sum(ratio <= NEAR for ratio in ratios)} of {len(ratios)} simulations, "
        f"and is at worst {max(ratios) - 1:.0%} slower."
    )
    return {"scaling": wrapped(text), "scaling table": sparse_sums(times)}


def sparse_sums(times: dict) -> str:
    """Return the milliseconds of the best dense all-reduce, of the sparse schemes and of gossip."""
    rows = []
    for ranks in sorted({case[1] for case in times}):
        found = {s: times.get((LINK, ranks, 1, LENGTH, s)) for s in (*scale.DENSE, *SCHEMES)}
        seconds = {scheme: row["seconds"] for scheme, row in found.items() if row}
        dense = min(seconds[scheme] for scheme in scale.DENSE if scheme in seconds)
        cells = [f"{1e3 * s:.2g}" for s in (dense, *(seconds[scheme] for scheme in SCHEMES))]
        rows.append((ranks, *cells))
    return table(("ranks", "dense", *SCHEMES.values()), rows)


def draw() -> None:
    """Draw the time of the dense all-reduces against the ranks: one panel for each length."""
    times = simulated()
    lengths = sorted({case[3] for case in times})
    figure = Figure(figsize=(8, 3.4), layout="constrained")
    panels = figure.subplots(1, len(lengths))
    for panel, n in zip(panels, lengths, strict=True):
        draw_panel(panel, times, n)
    panels[0].set_ylabel("simulated time (ms)")
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside lower center", ncols=4)
    figure.suptitle(f"Simulated all-reduce (SimGrid, {LINK})")
    save(figure, "scaling")


def draw_panel(panel: Axes, times: dict, n: int) -> None:
    """Draw the dense all-reduces of one length, one rank on each host."""
    ranks = sorted({case[1] for case in times})
    names = {
        "ring": "ring",
        "recursive-doubling": "recursive doubling",
        "mpi": "SimGrid's MPICH model",
    }
    for scheme, name in names.items():
        milliseconds = [1e3 * times[LINK, r, 1, n, scheme]["seconds"] for r in ranks]
        panel.plot(ranks, milliseconds, marker="o", ms=3, label=name)
    bounds = [1e3 * times[LINK, r, 1, n, "ring"]["bound_s"] for r in ranks]
    panel.plot(ranks, bounds, "--", color="grey", label="lower bound")
    panel.set(xscale="log", yscale="log", xlabel="ranks", title=f"{n:,} floats")
    panel.set_xticks(ranks, [str(r) for r in ranks])
    panel.set_xticks([], minor=True)
    panel.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    panel.yaxis.set_major_formatter("{x:g}")
    panel.yaxis.set_minor_formatter("")
    panel.grid(alpha=0.3)
