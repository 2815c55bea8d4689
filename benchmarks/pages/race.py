"""The speedup over one host to the same loss: a chart for two hosts, and one for more."""

from collections import defaultdict
from collections.abc import Callable
from statistics import mean, stdev

import numpy as np
from harness.colours import COLOURS
from harness.layout import hardware, save, table, wrapped
from harness.results import Result, read
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from pages import methods
from pages.few_bits import ddp_losses
from slow_links.curves import best_rate, steps_over_ddp

from paropt_hpc.exchange.low_rank.schedule import WARM_UP_STEPS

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
    "DDP": ("DDP, best of float16 and float32", ["float16", "DDP"]),
}

SpeedUps = dict[int, dict[str, float]]  # by bandwidth or number of hosts, and by method
Bar = tuple[float, float]  # the lowest and the highest value


class Losses:
    """The final losses of the reported seeds, at the rate that was tuned on another."""

    def __init__(self, runs: list[Result]) -> None:
        self.rate, self.steps = best_rate(runs), max(run["steps"] for run in runs)
        self._found: dict[str, dict[int, list[float]]] = defaultdict(lambda: defaultdict(list))
        for run in sorted(runs, key=lambda run: run["seed"]):
            if run["lr"] == self.rate and run["seed"] < methods.SEEDS:
                self._found[run["method"]][run["steps"]].append(run["loss"])

    def of(self, method: str) -> list[float]:
        """Return those of a method; float16 is credited with DDP's."""
        return self._found["DDP" if method == "float16" else method][self.steps]

    def price(self, method: str) -> float:
        """Return its steps over those of DDP; a lucky seed gains nothing."""
        ddp = {steps: mean(losses) for steps, losses in self._found["DDP"].items()}
        return max(1, steps_over_ddp(ddp, mean(self.of(method))))

    def prices(self, method: str) -> list[float]:
        """Return the same for each seed, against DDP with that seed."""
        ddp = self._found["DDP"]
        return [
            max(1, steps_over_ddp({steps: each[seed] for steps, each in ddp.items()}, loss))
            for seed, loss in enumerate(self.of(method))
        ]


def steps_of(times: Result) -> list[float]:
    """Return the time of a step in each turn."""
    return [step_s for step_s, _ in times["step_s"]]


def seconds_of(times: Result, steps: int, first: int = FIRST) -> float:
    """Return the time of a whole training, with all that it does only at first."""
    step_s = mean(steps_of(times))
    start = (WARM_UP_STEPS - first) * times.get("start_s", step_s)
    return times["first_s"] * bool(first) + start + (steps - WARM_UP_STEPS) * step_s


def paired_speed_up(times: Result, steps: int) -> float:
    """Return the speedup in as many steps, with each timing relative to the host's beside it."""
    alone_s = mean(times["alone_s"])
    if "start_s" in times:
        times = times | {"start_s": times["start_s"] / times["start_alone_s"] * alone_s}
    return steps * alone_s / seconds_of(times, steps)


def standard_error(times: Result) -> float:
    """Return the relative standard error of `paired_speed_up`."""
    pairs = zip(times["alone_s"], steps_of(times), strict=True)
    ratios = [alone_s / step_s for alone_s, step_s in pairs]
    return stdev(ratios) / mean(ratios) / len(ratios) ** 0.5


def timed(part: str, key: str) -> dict[int, Result]:
    """Return the runs of a part, by one of their settings."""
    runs = [run for run in read("race_times")["runs"] if run["part"] == part]
    return {run[key]: run for run in sorted(runs, key=lambda run: run[key])}


def by_link() -> SpeedUps:
    """Return the speedups of two hosts."""
    losses = Losses(read("race_losses")["runs"])
    return {
        mbit: {
            name: paired_speed_up(one, losses.steps) / losses.price(name)
            for name, one in run["times"].items()
            if losses.of(name)
        }
        for mbit, run in timed("links", "mbit").items()
    }


def error_bar(losses: Losses, run: Result, name: str) -> Bar:
    """Return the speedups of the worst and the best seed, widened by the error of the timings."""
    times, prices = run["times"][name], losses.prices(name)
    speed_up, error = paired_speed_up(times, losses.steps), standard_error(times)
    return speed_up * (1 - error) / max(prices), speed_up * (1 + error) / min(prices)


def price_on(ranks: int, name: str) -> float:
    """Return the steps of a method over DDP's on more ranks, for which a smaller GPT stands in."""
    bits = {"1 bits": 1, "0.5 bits": 0.5}.get(name)
    if bits is None:
        return methods.points_of(ranks)["DDP" if name == "float16" else name].steps
    wide = [run for run in read("few_bits_steps")["runs"] if run["task"] == "wide-gpt"]
    own = [run for run in wide if (run["ranks"], run["bits"]) == (ranks, bits)]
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


def without_exchange() -> tuple[float, float]:
    """Return the step of two hosts that do not communicate, and the single host's beside it."""
    times = [run["times"]["no exchange"] for run in timed("links", "mbit").values()]
    return mean(mean(steps_of(one)) for one in times), mean(mean(one["alone_s"]) for one in times)


def texts() -> dict[str, str]:
    """Return the captions of both charts, and the table of two hosts."""
    losses, found, runs = Losses(read("race_losses")["runs"]), by_link(), timed("links", "mbit")
    rows = [
        (label, f"{losses.price(name):.2f}", *(f"{each[name]:.2f}" for each in found.values()))
        for name, label in NAMES.items()
        if name in found[100]
    ]
    compute_s, alone_s = without_exchange()
    errors = [standard_error(run["times"][name]) for run in runs.values() for name in found[100]]
    caption = (
        f"A GPT with {runs[100]['parameters'] / 1e6:.1f} million parameters trains over TCP on "
        f"{hardware(runs[100])}. Error bars cover {len(losses.of('DDP'))} seeds and the timings' "
        "standard error."
    )
    setting = (
        f"Runs take {losses.steps} steps of 2,048 characters of code, with AdamW at DDP's tuned "
        f"rate of {losses.rate:g}. A step on one host takes {alone_s:.2f} s. Even without "
        f"communication, DDP on two hosts is only {alone_s / compute_s:.2f} times as fast. Each "
        "timing is compared with the single host's steps just before and after it. The standard "
        f"error of a speedup is {mean(errors):.0%} on average, and at most {max(errors):.0%}."
    )
    sleeping = timed("hosts", "hosts")[2]
    hosts = (
        f"The hosts share {hardware(sleeping)}, so they sleep instead of computing, and exchange "
        f"random gradients of that GPT at {sleeping['mbit']} Mbit/s. A step on one host takes "
        f"{sleeping['alone_s']:g} s."
    )
    return {
        "race": wrapped(caption),
        "race setting": wrapped(setting),
        "race table": table(("method", "steps", *(f"{one:,} Mbit/s" for one in found)), rows),
        "race hosts": wrapped(hosts),
    }


def chart(
    found: SpeedUps, label: str, bar: Callable[[int, str], Bar] | None = None
) -> tuple[Figure, Axes]:
    """Draw a line for each method, and that of one host."""
    figure = Figure(figsize=(8.4, 4), layout="constrained")
    axis = figure.add_subplot(xscale="log", xlabel=label)
    axis.set_ylabel("speedup over one host\n(time to loss)")
    first = next(iter(found.values()))
    for place, (colour, (text, names)) in enumerate(LINES.items(), -len(LINES) // 2):
        if known := [name for name in names if name in first]:
            best = [(at, max(known, key=each.__getitem__)) for at, each in found.items()]
            text = text if len(known) > 1 else NAMES[known[0]].replace("`", "")
            style = {"color": COLOURS[colour], "lw": 2.4 if "bits" in colour else 1.4}
            x = np.array(list(found)) * (1.03**place if bar else 1)  # so that no bar hides another
            axis.plot(x, [found[at][name] for at, name in best], ".-", label=text, **style)
            if bar:
                ends = np.transpose([bar(*one) for one in best])
                axis.plot([x, x], ends, "_-", color=COLOURS[colour], lw=1, ms=4)
    axis.axhline(1, color="black", ls=":", label="one host")
    axis.set_xticks(list(found), [f"{one:,}" for one in found])
    axis.minorticks_off()
    axis.set_ylim(bottom=0)
    axis.grid(alpha=0.3)
    figure.legend(loc="outside right center", frameon=False)
    return figure, axis


def draw() -> None:
    """Draw the speedup against the bandwidth, and against the hosts."""
    losses, runs = Losses(read("race_losses")["runs"]), timed("links", "mbit")
    label = "bandwidth between two emulated hosts (Mbit/s)"
    figure, axis = chart(by_link(), label, lambda mbit, name: error_bar(losses, runs[mbit], name))
    compute_s, alone_s = without_exchange()
    axis.axhline(ceiling := alone_s / compute_s, color="gray", ls="--", lw=1)
    axis.annotate("DDP without communication", (1.01, ceiling), xycoords=axis.get_yaxis_transform())
    axis.texts[-1].set(color="dimgray", va="center", in_layout=False)
    axis.set_ylim(0, max(2, axis.get_ylim()[1]))
    bits = 1e6 * compute_s / runs[100]["parameters"]  # of one Mbit/s
    top = axis.secondary_xaxis("top", functions=(lambda x: x * bits, lambda x: x / bits))
    top.set_xlabel("link budget (bits per parameter and step)")
    top.set_xticks(ticks := [1, 2, 4, 8, 16, 32, 64, 128], map(str, ticks))
    top.minorticks_off()
    save(figure, "race")
    figure, axis = chart(by_hosts(), "emulated hosts")
    axis.set_title("Simulated computation (sleep); real kernels and TCP", fontsize="medium")
    save(figure, "race-hosts")
