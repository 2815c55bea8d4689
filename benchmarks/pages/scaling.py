"""Collectives on simulated ranks."""

from harness.layout import save, span, table, wrapped
from harness.results import read
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator
from scale import agreement

LENGTH, LINK = 1_000_000, "10 Gbit/s"  # of the table
SCHEMES = {  # columns of the table
    "sparse-allgather": "all-gather",
    "sparse-split": "split",
    "sparse-reselect": "reselect",
    "gossip-one-peer": "gossip, one peer",
}
DRAWN = (256, 262_144, 8_388_608)  # floats
LINKS = "1 Gbit/s", "100 Gbit/s"  # of the chart


def texts() -> dict[str, str]:
    """Return how well ``"auto"`` chooses, and the table of sparse sums."""
    result = read("scale")
    cases = list(agreement.compare(result["rows"]))
    late = len(agreement.unfinished(result["rows"] + result["sparse"]))
    text = (
        f'Untuned, `algorithm="auto"` is within {agreement.NEAR - 1:.0%} of our fastest all-reduce '
        f"in {sum(case.ratio <= agreement.NEAR for case in cases)} of {len(cases)} cases, and "
        f"at worst {max(case.ratio for case in cases):.2f} times as slow."
    )
    text += f" In {late} cases a simulation did not finish." if late else ""
    return {
        "scaling": wrapped(text),
        "scaling choice": worst_ratios(result["rows"]),
        "scaling table": sparse_sums(result["sparse"]),
    }


def worst_ratios(simulated: list[dict]) -> str:
    """Return the worst ratio of ``"auto"`` to the best all-reduce, by layout and link."""
    links = sorted({row["link"] for row in simulated})
    groups: dict[object, list[dict]] = {}
    for row in simulated:
        rest = row["ranks"] % row["per_host"]
        each = f"{row['per_host']}, but {rest} on the last" if rest else row["per_host"]
        groups.setdefault(each, []).append(row)
    rows = []
    for each, group in groups.items():
        ranks = span((row["ranks"] for row in group), ",")
        cells = [worst([row for row in group if row["link"] == link]) for link in links]
        rows.append((each, ranks, *cells))
    return table(("ranks per node", "ranks", *links), rows)


def worst(rows: list[dict]) -> str:
    """Return the worst ratio, and that with all variants if it differs."""
    named = max(case.ratio for case in agreement.compare(rows))
    every = max(case.ratio for case in agreement.compare(rows, variants=True))
    return f"{named:.2f}" + (f" ({every:.2f})" if every > named else "")


def sparse_sums(simulated: list[dict]) -> str:
    """Return the milliseconds of the dense all-reduce, of the sparse schemes and of gossip."""
    rows = []
    for row in simulated:
        if (row["link"], row["n"]) == (LINK, LENGTH):
            times = [row["seconds"][scheme] for scheme in ("dense", *SCHEMES)]
            rows.append((row["ranks"], *(f"{1e3 * s:.2g}" if s else "not finished" for s in times)))
    return table(("ranks", "dense", *SCHEMES.values()), rows)


def draw() -> None:
    """Draw the time of the default all-reduce against the ranks, for each link and length."""
    rows = [row for row in read("scale")["rows"] if row["ranks"] % row["per_host"] == 0]
    figure = Figure(figsize=(8, 5.6), layout="constrained")
    panels = figure.subplots(len(LINKS), len(DRAWN), sharex=True)
    for line, link in zip(panels, LINKS, strict=True):
        for panel, n in zip(line, DRAWN, strict=True):
            draw_panel(panel, [row for row in rows if (row["link"], row["n"]) == (link, n)])
            panel.set_title(f"{n:,} floats, {link}", fontsize="medium")
        line[0].set_ylabel("simulated time (ms)")
    for panel in panels[-1]:
        panel.set_xlabel("ranks")
    figure.legend(*panels[0, 0].get_legend_handles_labels(), loc="outside lower center", ncols=3)
    save(figure, "scaling")


def draw_panel(panel: Axes, rows: list[dict]) -> None:
    """Draw the default all-reduce and the bound of a plain ring, for each size of a node."""
    for color, each in enumerate(sorted({row["per_host"] for row in rows})):
        curve = [row for row in rows if row["per_host"] == each]
        ranks = [row["ranks"] for row in curve]
        times = [1e3 * (row["seconds"][row["chosen"]] or float("nan")) for row in curve]
        # On two ranks, the bound lacks the latency that any real exchange has.
        ring = [1e3 * row["bounds"]["ring"] if row["ranks"] > 2 else float("nan") for row in curve]
        panel.plot(ranks, times, f"C{color}o-", ms=3, label=f"default, {each} per node")
        panel.plot(ranks, ring, f"C{color}--", lw=1, label=f"plain ring, {each} per node")
    ranks = [4, 16, 64, 256, 1024]
    panel.set(xscale="log", yscale="log")
    panel.set_xticks(ranks, [str(r) for r in ranks])
    panel.set_xticks([], minor=True)
    low, high = panel.get_ylim()
    panel.yaxis.set_major_locator(LogLocator(subs=(1,) if high > 100 * low else (1, 2, 5)))
    panel.yaxis.set_major_formatter("{x:g}")
    panel.yaxis.set_minor_formatter("")
    panel.grid(alpha=0.3)
