"""Turn the rows of scale.py into ``docs/scaling.md`` and its plot; no figure is typed by hand.

python benchmarks/scale/report.py benchmarks/results/scale.json
"""

import json
import sys
from pathlib import Path

import matplotlib
from matplotlib.axes import Axes
from matplotlib.ticker import LogLocator
from scale import agreement
from scale import bench_scale as scale

matplotlib.use("svg")
from matplotlib import pyplot

DOCS = scale.ROOT / "docs"
PLOT = "_static/scaling.svg"
NEAR = 1.1  # a choice this near to the best one counts as right

LENGTH, LINK = 1_000_000, "10 Gbit/s"  # of the table
SCHEMES = {  # columns of the table
    "sparse-allgather": "all-gather",
    "sparse-split": "split",
    "sparse-reselect": "re-selection",
    "gossip-one-peer": "gossip, one peer",
}

PAGE = """<!-- written by benchmarks/scale/report.py -->
# Scaling to a thousand ranks

```console
$ mpiexec -n 4 paropt tune-comm
...
table in /home/ada/.cache/paropt-hpc/collectives.json
```

This times every all-reduce on your ranks. Later runs use the fastest one for each length; without
the table they choose by a model of the network. In simulations of up to 1024 ranks the model's
choice takes at most {near:.0%} longer than the fastest algorithm in {right} of {cases} cases, and
{worst:.0%} longer in the worst one.

![Time of an all-reduce against the number of ranks]({plot})

- **Recursive doubling** is the fastest for short vectors.
- **The ring** is the fastest for long ones. The more ranks, the longer the vector must be.
- **The hierarchical all-reduce** is often the fastest with several ranks on each host.

## Sparse sums and gossip

Top-k messages can be summed in three ways (`exchange.scheme`). Exact sums, by all-gather and by
split, soon take longer than a dense all-reduce if there are many ranks. Re-selection keeps only the
largest sums, and stays fast. Milliseconds of a step with {length:,} floats, of which each rank
sends {density:.0%}, on links of {link}:

{table}

The simulator is SimGrid, with the sources of our collectives. Only the network takes time there,
not selection, coding and summing. `benchmarks/results/scale.json` has all cases.
"""


def main() -> None:
    """Read the rows, write the page and the plot."""
    rows = json.loads(Path(sys.argv[1]).read_text())["rows"]
    times = {tuple(row[key] for key in scale.CASE): row for row in rows if row["seconds"]}
    draw(times, DOCS / PLOT)
    ratios = [case.ratio for case in agreement.compare(times)]
    page = PAGE.format(
        near=NEAR - 1,
        right=sum(ratio <= NEAR for ratio in ratios),
        cases=len(ratios),
        worst=max(ratios) - 1,
        plot=PLOT,
        length=LENGTH,
        density=scale.DENSITY,
        link=LINK,
        table=table(times),
    )
    (DOCS / "scaling.md").write_text(page, encoding="utf-8")


def table(times: dict) -> str:
    """Return the milliseconds of the best dense all-reduce, of the sparse schemes and of gossip."""
    lines = [f"| ranks | dense | {' | '.join(SCHEMES.values())} |"]
    lines.append("|---:|" + "---:|" * (1 + len(SCHEMES)))
    for ranks in sorted({case[1] for case in times}):
        found = {s: times.get((LINK, ranks, 1, LENGTH, s)) for s in (*scale.DENSE, *SCHEMES)}
        seconds = {scheme: row["seconds"] for scheme, row in found.items() if row}
        dense = min(seconds[scheme] for scheme in scale.DENSE if scheme in seconds)
        cells = [f"{1e3 * s:.2g}" for s in (dense, *(seconds[scheme] for scheme in SCHEMES))]
        lines.append(f"| {ranks} | {' | '.join(cells)} |")
    return "\n".join(lines)


def draw(times: dict, path: Path) -> None:
    """Draw the time of the dense all-reduces against the ranks: one panel for each length."""
    lengths = sorted({case[3] for case in times})
    figure, panels = pyplot.subplots(1, len(lengths), figsize=(8, 3), layout="constrained")
    for panel, n in zip(panels, lengths, strict=True):
        draw_panel(panel, times, n)
    panels[0].set_ylabel(f"milliseconds, {LINK}")
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside upper center", ncols=4)
    path.parent.mkdir(parents=True, exist_ok=True)
    # Without a date or random names, so that equal rows give an equal file.
    matplotlib.rcParams |= {"svg.hashsalt": "scaling", "svg.fonttype": "none"}
    figure.savefig(path, metadata={"Date": None})


def draw_panel(panel: Axes, times: dict, n: int) -> None:
    """Draw the dense all-reduces of one length, one rank on each host."""
    ranks = sorted({case[1] for case in times})
    names = {"ring": "ring", "recursive-doubling": "recursive doubling", "mpi": "MPICH"}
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


if __name__ == "__main__":
    main()
