"""Steps to the same loss against bytes."""

from statistics import mean
from typing import NamedTuple

from harness.colours import COLOURS
from harness.layout import save, table
from harness.results import Result, read
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from pages import top_k_bits
from pages.few_bits import ddp_losses
from slow_links.curves import best_rate, rate_text, steps_over_ddp

from paropt_hpc.kernels import few_bits

RANKS, SEEDS = (4, 16), 3  # higher seeds of the other methods are for tuning
PARAMETERS = 252_576  # of the small GPT
BITS = {"DDP": 32, "4 bits": 4, "2 bits": 2, "1 bits": 1}
NAMES = {
    "DDP": "DDP",
    "4 bits": "`compress_gradients`, 4 bits",
    "2 bits": "`compress_gradients`, 2 bits",
    "1 bits": "`compress_gradients`, 1 bit",
    "PeriodicSync": "`PeriodicSync`",
    "Top-k": "plain Top-k, 1%",
    "Top-k in 2 bits": "Top-k, 4% in 2 bits",
    "Top-k method": '`method="topk"`',
    **{name: f"{name}, 4 bits" for name in ("gossip on a ring", "gossip on a mesh")},
    "parameter server": "parameter server, `speculate`",
}
TABLES = {
    "methods table": ("DDP", "4 bits", "2 bits", "1 bits", "PeriodicSync"),
    "top-k steps table": ("Top-k", "Top-k in 2 bits"),
    "strategies table": ("gossip on a ring", "gossip on a mesh", "parameter server"),
}
# In the chart: a short label, and its offset from the point in typographic points.
LABELS = {
    "DDP": ("DDP", 0, -17),
    "4 bits": ("4 bits", -6, -19),
    "2 bits": ("2 bits", -6, -21),
    "1 bits": ("1 bit", -4, -19),
    "PeriodicSync": ("PeriodicSync", 34, -15),
    "Top-k": ("plain Top-k, 1%", 52, -3),
    "Top-k in 2 bits": ("Top-k, 4% in 2 bits", 40, 12),
    "Top-k method": ('method="topk"', 0, 13),
    "gossip on a ring": ("gossip on a ring", 50, -3),
    "gossip on a mesh": ("gossip on a mesh", 54, -3),
    "parameter server": ("parameter server", 0, 12),
}


class Point(NamedTuple):
    """The runs of a method on a number of ranks."""

    rate: str
    bits: float  # per parameter and step, of the rank that sends most
    steps: float  # over DDP's
    spread: tuple[float, float]  # the same for the best and the worst seed


def over_dense(bits: float, ranks: int) -> float:
    """Return a rank's bits per parameter and step over those of an all-reduce of float32."""
    return bits / (32 * 2 * (ranks - 1) / ranks)


def point_of(runs: list[Result], rate: str, bits: float, baseline: list[Result]) -> Point:
    """Compare runs with DDP's on the same seeds."""
    losses = [run["loss"] for run in runs]
    steps = steps_over_ddp(ddp_losses(baseline, runs), mean(losses))
    each = [steps_over_ddp(ddp_losses(baseline, [run]), run["loss"]) for run in runs]
    return Point(rate, bits, steps, (min(each), max(each)))


def of_few_bits() -> list[Result]:
    """Return the runs of DDP and of few bits."""
    return [run for run in read("few_bits_steps")["runs"] if run["task"] == "gpt-adamw"]


def points_of(ranks: int) -> dict[str, Point]:
    """Return the point of each method."""
    gradients, others, n = of_few_bits(), read("methods")["runs"], PARAMETERS
    steps, share, points = others[0]["steps"], 2 * (ranks - 1) / ranks, {}
    for method, bits in BITS.items():
        whole = bits == 32  # whose result does not depend on the ranks
        case = {"ranks": 1 if whole else ranks, "bits": bits, "steps": steps}
        own = [run for run in gradients if case.items() <= run.items()]
        sent = share * (bits if whole or bits == 1 else 8 * few_bits.nbytes(n, bits) / n)
        points[method] = point_of(own, "0.006" if whole else "DDP's", sent, gradients)
    for method in NAMES:
        tried = [run for run in others if run["method"] == method]
        if here := [run for run in tried if run["ranks"] == ranks]:
            rate, tried = best_rate(here), here if method.startswith("gossip") else tried
            own = [run for run in here if run["lr"] == rate and run["seed"] < SEEDS]
            sent = 8 * mean(run["step_bytes"] for run in own) / n
            points[method] = point_of(own, rate_text(rate, tried), sent, gradients)
    return points


def recommended(ranks: int) -> dict[str, Point]:
    """Return the points with the settings of the manual: quantized gossip, and speculation."""
    points, tuned = points_of(ranks), read("tuned_ddp")["runs"]

    def replace(name: str, result: str, share: float, **case: object) -> None:
        runs = [r for r in read(result)["runs"] if case.items() <= r.items() and r["seed"] < SEEDS]
        if name in points:
            ddp = tuned if result == "gossip_steps" else of_few_bits()
            points[name] = point_of(runs, f"{runs[0]['lr']:g}", share * points[name].bits, ddp)

    gossip = {"task": "gpt", "ranks": ranks, "rule": "momentum", "overlap": False}
    quantized = few_bits.nbytes(PARAMETERS, 4) / (4 * PARAMETERS)
    for graph in "ring", "mesh":
        replace(f"gossip on a {graph}", "gossip_steps", quantized, graph=graph, **gossip)
    points.setdefault("gossip on a mesh", points["gossip on a ring"])  # a mesh of four is a ring
    server = {"task": "gpt-adamw", "policy": "speculate", "case": "equal", "warmup": 60}
    replace("parameter server", "server_steps", 1, workers=ranks, **server)
    if runs := top_k_bits.runs_of(task="gpt", ranks=ranks, density=0.04):
        sent = mean(run["sent_bits"] for run in runs)
        points["Top-k in 2 bits"] = point_of(runs, "DDP's", sent, tuned)
    gpt = [run for run in read("top_k_method")["runs"] if run["clip"] == "after"]  # as DDP does
    if runs := [run for run in gpt if run["ranks"] == ranks]:
        sent = mean(run["sent_bits"] for run in runs)
        points["Top-k method"] = point_of(runs, "DDP's", sent, gpt)
    return points


def texts() -> dict[str, str]:
    """Return the tables."""

    def cells(one: Point | None, ranks: int) -> tuple[str, str]:
        if one is None:
            return "", ""
        return f"{over_dense(one.bits, ranks):#.3g}", f"{one.steps:.2f} ({one.spread[1]:.2f})"

    rows, by_ranks = {}, [recommended(ranks) for ranks in RANKS]
    for name, label in NAMES.items():
        rates = dict.fromkeys(each[name].rate for each in by_ranks if name in each)
        pairs = zip(by_ranks, RANKS, strict=True)
        figures = (cell for each, ranks in pairs for cell in cells(each.get(name), ranks))
        rows[name] = (label, ", ".join(rates), *figures)
    heads = ["method", "learning rate"]
    heads += [f"{what}, {ranks} ranks" for ranks in RANKS for what in ("bytes", "steps")]
    return {marker: table(heads, map(rows.get, names)) for marker, names in TABLES.items()}


def draw() -> None:
    """Draw a panel for each number of ranks."""
    figure = Figure(figsize=(8, 7), layout="constrained")
    panels = figure.subplots(len(RANKS), sharex=True, sharey=True)
    for panel, ranks in zip(panels, RANKS, strict=True):
        draw_panel(panel, ranks)
    panels[-1].set_xlabel("bytes that the busiest rank sends, relative to DDP")
    figure.supylabel("steps to the same loss, relative to DDP", fontsize="medium")
    save(figure, "methods")


def draw_panel(panel: Axes, ranks: int) -> None:
    """Draw a labeled point for each method, with its range over the seeds."""
    points = recommended(ranks)
    if points["gossip on a mesh"] == points["gossip on a ring"]:  # a mesh of four is a ring
        del points["gossip on a mesh"]
    for name, one in points.items():
        color = COLOURS["DDP" if name == "DDP" else "4 bits"]
        sent = over_dense(one.bits, ranks)
        label, *offset = LABELS[name]
        panel.plot([sent] * 2, one.spread, color=color, lw=0.7)
        panel.plot(sent, one.steps, "o", color=color, ms=6)
        panel.annotate(label, (sent, one.steps), offset, textcoords="offset points", ha="center")
    panel.set(xscale="log", yscale="log", xlim=(0.005, 20), ylim=(0.78, 6), title=f"{ranks} ranks")
    ticks = 1, 1.25, 1.5, 2, 3, 4, 6
    panel.set_yticks(ticks, [f"{tick:g}" for tick in ticks])
    panel.xaxis.set_major_formatter("{x:g}")
    panel.minorticks_off()
    panel.grid(alpha=0.3)
