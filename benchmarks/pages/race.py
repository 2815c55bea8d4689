"""The speedup over one host to the same loss: the README's chart, and its tables in the guide."""

from collections import defaultdict
from statistics import mean

import numpy as np
from harness.colours import COLOURS
from harness.cores import quiet_mean
from harness.layout import hardware, save, span, table, wrapped
from harness.results import Result, read
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from pages import methods
from pages.few_bits import ddp_losses
from slow_links.curves import best_rate, steps_over_ddp

from paropt_hpc.exchange.top_k.schedule import WARM_UP_STEPS

FIRST = 2  # steps that are timed apart
NAMES = {
    "4 bits": "`compress_gradients`, 4 bits",
    "1 bits": "`compress_gradients`, 1 bit",
    "0.5 bits": "`compress_gradients`, 0.5 bits",
    "PeriodicSync": "`PeriodicSync`",
    "PowerSGD 4": "PowerSGD, matrix rank 4",
    "PowerSGD 8": "PowerSGD, matrix rank 8",
    "PowerSGD 16": "PowerSGD, matrix rank 16",
    "float16": "DDP with float16",
    "DDP": "DDP",
}
LINES = {  # by colour: the label, and the settings of which the best is drawn
    "4 bits": ("compress_gradients, 4 bits", ["4 bits"]),
    "below 2 bits": ("compress_gradients, 1 or 0.5 bits", ["1 bits", "0.5 bits"]),
    "PeriodicSync": ("PeriodicSync", ["PeriodicSync"]),
    "PowerSGD": ("PowerSGD, best matrix rank", ["PowerSGD 4", "PowerSGD 8", "PowerSGD 16"]),
    "float16": ("DDP with float16", ["float16"]),
    "DDP": ("DDP", ["DDP"]),
}

SpeedUps = dict[int, dict[str, float]]  # by bandwidth or number of hosts, and by method


class Losses:
    """The final losses of the reported seeds, at the rate that was tuned on another."""

    def __init__(self, runs: list[Result]) -> None:
        self.rate, self.steps = best_rate(runs), max(run["steps"] for run in runs)
        self._found: dict[str, dict[int, list[float]]] = defaultdict(lambda: defaultdict(list))
        for run in runs:
            if run["lr"] == self.rate and run["seed"] < methods.SEEDS:
                self._found[run["method"]][run["steps"]].append(run["loss"])

    def of(self, method: str) -> list[float]:
        """Return those of a method; float16 is credited with DDP's."""
        return self._found["DDP" if method == "float16" else method][self.steps]

    def price(self, method: str) -> float:
        """Return its steps over those of DDP; a lucky seed gains nothing."""
        ddp = {steps: mean(losses) for steps, losses in self._found["DDP"].items()}
        return max(1, steps_over_ddp(ddp, mean(self.of(method))))


def seconds_of(times: Result, steps: int, first: int = FIRST) -> float:
    """Return the time of a whole training, with all that it does only at first."""
    step_s = quiet_mean(times["step_s"])
    start = (WARM_UP_STEPS - first) * times.get("start_s", step_s)
    return times["first_s"] * bool(first) + start + (steps - WARM_UP_STEPS) * step_s


def alone_s(run: Result) -> float:
    """Return the step of one host, in the faster of its ways."""
    return min(map(quiet_mean, run["alone"].values()))


def timed(part: str, key: str) -> dict[int, Result]:
    """Return the runs of a part, by one of their settings."""
    runs = [run for run in read("race_times")["runs"] if run["part"] == part]
    return {run[key]: run for run in sorted(runs, key=lambda run: run[key])}


def by_link() -> SpeedUps:
    """Return the speedups of two hosts."""
    losses = Losses(read("race_losses")["runs"])
    return {
        mbit: {
            name: losses.steps / losses.price(name) * alone_s(run) / seconds_of(one, losses.steps)
            for name, one in run["times"].items()
            if losses.of(name)
        }
        for mbit, run in timed("links", "mbit").items()
    }


def price_on(ranks: int, name: str) -> float:
    """Return the steps of a method over DDP's on more ranks, for which a smaller GPT stands in."""
    if name != "0.5 bits":
        return methods.points_of(ranks)["DDP" if name == "float16" else name].steps
    wide = [run for run in read("few_bits_steps")["runs"] if run["task"] == "wide-gpt"]
    own = [run for run in wide if (run["ranks"], run["bits"]) == (ranks, 0.5)]
    return steps_over_ddp(ddp_losses(wide, own), mean(run["loss"] for run in own))


def by_hosts() -> SpeedUps:
    """Return the speedups of hosts that sleep; their steps are interpolated between the ranks."""
    losses = Losses(read("race_losses")["runs"])

    def speed_up(run: Result, name: str) -> float:
        prices = [losses.price(name), *(max(1, price_on(one, name)) for one in methods.RANKS)]
        price = np.interp(np.log(run["hosts"]), np.log([2, *methods.RANKS]), np.log(prices))
        seconds = np.exp(price) * seconds_of(run["times"][name], losses.steps, first=0)
        return float(losses.steps * run["alone_s"] / seconds)

    runs = timed("hosts", "hosts").items()
    return {hosts: {name: speed_up(run, name) for name in run["times"]} for hosts, run in runs}


def cells(speed_ups: SpeedUps, name: str) -> list[str]:
    """Return the row of a method; the best of each column is bold."""
    return [
        ("**{:.2f}**" if each[name] == max(each.values()) else "{:.2f}").format(each[name])
        for each in speed_ups.values()
    ]


def links_texts() -> dict[str, str]:
    """Return the race of two hosts."""
    losses, found, runs = Losses(read("race_losses")["runs"]), by_link(), timed("links", "mbit")
    rows = [
        (label, span(losses.of(name), ".3f"), f"{losses.price(name):.2f}", *cells(found, name))
        for name, label in NAMES.items()
        if losses.of(name)
    ]
    alone = span((alone_s(run) for run in runs.values()), ".2f")
    ceiling = span(
        (alone_s(run) / quiet_mean(run["times"]["no exchange"]["step_s"]) for run in runs.values()),
        ".2f",
    )
    method = (
        f"The chart shows the speedup in time to loss for a GPT with "
        f"{runs[100]['parameters'] / 1e6:.1f} million parameters, over {len(losses.of('DDP'))} "
        "seeds and including the compression warm-up. The two emulated hosts communicate over "
        f"TCP and share {hardware(runs[100])}."
    )
    setting = (
        f"Runs take {losses.steps} steps of 2,048 characters of Python code, with AdamW at "
        f"DDP's tuned learning rate of {losses.rate:g}. A step on one host takes {alone} s. "
        f"With communication disabled, two hosts reach a speedup of {ceiling}."
    )
    return {
        "race": wrapped(method),
        "race setting": wrapped(setting),
        "race table": table(
            ("method", "loss", "steps", *(f"{one:,} Mbit/s" for one in found)), rows
        ),
    }


def link_share(exchange: Result, kind: str) -> float:
    """Return the per cent of the link that the bytes of this kind fill during an exchange."""
    return 8e-4 * exchange[kind] / exchange["mbit"] / quiet_mean(exchange["exchange_s"])


def hosts_texts() -> dict[str, str]:
    """Return the race of hosts that sleep."""
    found, runs = by_hosts(), timed("hosts", "hosts").values()
    rows = [(label, *cells(found, name)) for name, label in NAMES.items() if name in found[2]]
    for each in zip(*(run["exchanges"] for run in runs), strict=True):
        label = f"utilization of {each[0]['mbit']} Mbit/s at 4 bits (with headers)"
        shares = ((link_share(one, "payload"), link_share(one, "frames")) for one in each)
        rows.append((label, *("{:.0f}% ({:.0f}%)".format(*pair) for pair in shares)))
    heads = f"on {hardware(next(iter(runs)))}", *(f"{hosts} hosts" for hosts in found)
    return {"hosts table": table(heads, rows)}


def models_table() -> str:
    """Return how many times as fast as one host two hosts take a step of other models."""
    runs = [*timed("sizes", "parameters").values(), timed("links", "mbit")[100]]
    named, ways = [("GPT", run) for run in runs], ("4 bits", "float16", "DDP")
    named.append(("distilgpt2", timed("known", "mbit")[1000]))
    rows = [
        (
            f"{name}, {run['parameters'] / 1e6:.2g} million parameters",
            f"{run['mbit']:,} Mbit/s",
            f"{1e3 * alone_s(run):,.0f} ms",
            *(f"{alone_s(run) / quiet_mean(run['times'][way]['step_s']):.2f}" for way in ways),
            hardware(run),
        )
        for name, run in named
    ]
    heads = "model", "link", "step on one host", "4 bits", NAMES["float16"], "DDP", "machine"
    return table(heads, rows)


def texts() -> dict[str, str]:
    """Return all texts."""
    return links_texts() | hosts_texts() | {"models table": models_table()}


def chart(found: SpeedUps, label: str) -> tuple[Figure, Axes]:
    """Draw a line for each method, and that of one host."""
    figure = Figure(figsize=(8.4, 3.6), layout="constrained")
    axis = figure.add_subplot(xscale="log", xlabel=label)
    axis.set_ylabel("speedup over one host\n(time to loss)")
    first = next(iter(found.values()))
    for colour, (text, names) in LINES.items():
        if known := [name for name in names if name in first]:
            best = [max(each[name] for name in known) for each in found.values()]
            text = text if len(known) > 1 else NAMES[known[0]].replace("`", "")
            style = {"color": COLOURS[colour], "lw": 2.4 if "bits" in colour else 1.4}
            axis.plot(list(found), best, ".-", label=text, **style)
    axis.axhline(1, color="black", ls=":", label="one host")
    axis.set_xticks(list(found), [f"{one:,}" for one in found])
    axis.minorticks_off()
    axis.set_ylim(bottom=0)
    axis.grid(alpha=0.3)
    figure.legend(loc="outside right center", frameon=False)
    return figure, axis


def draw() -> None:
    """Draw the speedup against the bandwidth, and against the hosts."""
    figure, axis = chart(by_link(), "bandwidth between two emulated hosts (Mbit/s)")
    axis.set_ylim(top=2)
    save(figure, "race")
    figure, axis = chart(by_hosts(), "emulated hosts")
    axis.set_title("Simulated computation (sleep); real kernels and TCP", fontsize="medium")
    save(figure, "race-hosts")
