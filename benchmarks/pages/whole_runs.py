"""The speedups of whole runs over an exact all-reduce: their chart, and the demo's table."""

from typing import NamedTuple

from harness.layout import hardware, save, table, wrapped
from harness.results import read
from matplotlib.figure import Figure
from pages import inversion

LINKS = {"100 Mbit/s": "#08519c", "1 Gbit/s": "#56b4e9", "10 Gbit/s": "#e69f00"}
OPTIMIZERS = "Nesterov", "L-BFGS"


class Bar(NamedTuple):
    """A run in the chart."""

    link: str
    label: str
    speedup: float


def demo_speedups() -> dict[str, float]:
    """Return those of the methods, which must have reached the dense loss."""
    demo = read("demo")
    dense, *methods = demo["rows"]
    assert demo["link"] == "100Mbit,1ms"
    assert all(row["loss"] <= dense["loss"] for row in methods)
    return {row["name"]: dense["seconds"] / row["seconds"] for row in methods}


def embedding_speedup() -> float:
    """Return that of examples/embedding.py over a run that sends its zeros."""
    result = read("embedding")
    return result["dense"]["seconds"] / result["skipping"]["seconds"]


def bars() -> list[Bar]:
    """Return the runs, from the slowest link to the fastest."""
    found = [Bar("100 Mbit/s", f"MLP, {name}", x) for name, x in demo_speedups().items()]
    found.append(Bar("1 Gbit/s", "embedding, zeros skipped", embedding_speedup()))
    for gbits in 1, 10:
        for optimizer in OPTIMIZERS:
            speedup = inversion.speedup(inversion.rows_of(optimizer, gbits), "rtol")
            found.append(
                Bar(f"{gbits} Gbit/s", f"X-ray reconstruction by {optimizer}, rtol=1e-4", speedup)
            )
    return found


def texts() -> dict[str, str]:
    """Return the demo's table and its caption."""
    demo = read("demo")
    speedups = demo_speedups()
    lines = (
        (
            f"`{row['name']}`" if row["name"] in speedups else row["name"],
            row["steps"],
            f"{row['bytes'] / 1e6:.1f}",
            f"{row['seconds']:.1f}",
            f"{speedups.get(row['name'], 1):.1f}",
        )
        for row in demo["rows"]
    )
    return {
        "demo": wrapped(
            "`make demo` trains an MLP with 200,000 parameters on handwritten digits, with one "
            f"seed. Two ranks share {hardware(demo)} and an emulated link of 100 Mbit/s and 1 ms. "
            "Each method runs at least as many iterations as the dense run, and until it has the "
            "same loss."
        ),
        "demo table": table(("exchange", "iterations", "MB sent", "seconds", "speedup"), lines),
    }


def draw() -> None:
    """Draw a bar for each run, in the color of its link."""
    runs = bars()
    figure = Figure((7.5, 3.7), layout="constrained")
    axis = figure.add_subplot(xlabel="speedup over a plain all-reduce, to the same loss")
    for link, color in LINKS.items():
        speedups = {place: run.speedup for place, run in enumerate(runs) if run.link == link}
        drawn = axis.barh(list(speedups), list(speedups.values()), color=color, label=link)
        axis.bar_label(drawn, fmt="%.1f", padding=5)
    axis.set_yticks(range(len(runs)), [run.label for run in runs])
    axis.axvline(1, color="#444444", linewidth=1, linestyle="--")
    axis.invert_yaxis()
    axis.margins(x=0.1)
    axis.spines[["top", "right"]].set_visible(False)
    axis.legend(title="link", loc="lower right", frameon=False)
    save(figure, "whole-runs")
