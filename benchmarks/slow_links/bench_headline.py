"""The time to DDP's final loss over a slow link: our two methods beside PyTorch's, all with AdamW.

    sudo python benchmarks/slow_links/bench_headline.py --json FILE [--parts losses times]

losses: each method trains with a schedule of its own length, which grows by an eighth of DDP's
until the mean final loss of the seeds is as low as DDP's. Losses do not depend on the link, so
these runs have none. On the first seed a learning rate is halved or doubled until both neighbours
are worse, on another part of the text than the reported one; methods that only round gradients
take DDP's rate.

times: steps between two hosts at 100 Mbit/s, in turns. One rank with the whole batch computes DDP's
gradients, so it is only timed. Each run is saved at once; the next call skips it.
"""

import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import mean

sys.path.insert(0, str(Path(__file__).parents[1]))

import torch.distributed as dist
from harness.launching import bytes_sent, launch, slowest
from harness.results import Result, Runs, runs_parser
from harness.timing import Bench
from slow_links.curves import search_rate
from slow_links.language_model import Text
from slow_links.methods import BEFORE, METHODS, SIZES, Method, Training, learn

RANKS, LINK = 2, (1e8, 0.0)
UNLIMITED = 8e11, 0.0  # an emulated link that only makes each rank a node
TIMED = 12  # steps in a turn: whole rounds of PeriodicSync
POINTS = 10  # of a curve
RATE = 6e-3  # at which the search begins
TOGETHER = ["DDP", "compress_gradients", "PeriodicSync", "float16", "PowerSGD"]
ROUNDING = "compress_gradients", "float16"
# The lengths at which to begin, in eighths of DDP's, where shorter runs are far from its loss.
FIRST = {"PeriodicSync": 9, "PowerSGD": 11}


def train(method: str, lr: float, seed: int, steps: int, **sizes: int) -> Result:
    """Return the losses of a training."""
    training = Training(METHODS[method], lr, seed, steps, Text.read(None), **sizes)
    return learn(training, steps, POINTS)


def started(methods: dict[str, Method], steps: int, **sizes: int) -> dict[str, Training]:
    """Return trainings that have done their first steps."""
    text = Text.read(None)
    found = {name: Training(one, 4e-3, 0, steps, text, **sizes) for name, one in methods.items()}
    for training in found.values():
        training.run(BEFORE)
    return found


def step_seconds(trainings: dict[str, Training], repeats: int) -> dict[str, list[float]]:
    """Return the seconds of a step in every turn."""
    calls = {name: partial(training.run, TIMED) for name, training in trainings.items()}
    turns = Bench("steps", repeats, dist.barrier, slowest).measure(calls)
    return {name: [seconds / TIMED for seconds in each] for name, each in turns.items()}


def time_steps(methods: list[str], repeats: int, **sizes: int) -> Result:
    """Return the seconds of a step in every turn, and its bytes, by method."""
    trainings = started({name: METHODS[name] for name in methods}, **sizes)
    sent = dict.fromkeys(methods, 0.0)
    for name in methods if dist.get_world_size() > 1 else ():
        before = bytes_sent()
        trainings[name].run(TIMED)
        sent[name] = (bytes_sent() - before) / TIMED
    return {
        "step_s": step_seconds(trainings, repeats),
        "step_bytes": sent,
        "parameters": sum(param.numel() for param in trainings[methods[0]].model.parameters()),
    }


def bracket(loss_after: Callable[[int], float], goal: float, first: int) -> None:
    """Train for lengths in eighths, until two neighbours enclose the goal or DDP's reaches it."""
    length = first
    while length > 8 and loss_after(length) <= goal:
        length -= 1
    while length < 32 and loss_after(length) > goal:
        length += 1


def train_all(runs: Runs, seeds: int) -> None:
    """Choose the rates, and find the length at which each method reaches DDP's loss."""

    def trained(method: str, eighths: int, seed: int, lr: float) -> Result:
        steps = SIZES["steps"] * eighths // 8
        case = SIZES | {"steps": steps, "method": method, "lr": lr, "seed": seed}
        link = UNLIMITED if method == "compress_gradients" else None
        return runs.get(case, RANKS, partial(launch, train, RANKS, link, emulated=True, **case))

    def loss_after(method: str, eighths: int) -> float:
        tuned = "DDP" if method in ROUNDING else method
        lr = search_rate(partial(trained, tuned, 8, 0), RATE)[0]["lr"]
        return mean(trained(method, eighths, seed, lr)["curve"][-1][1] for seed in range(seeds))

    for method in TOGETHER:
        bracket(partial(loss_after, method), loss_after("DDP", 8), FIRST.get(method, 8))


def main() -> None:
    """Measure what is not stored yet."""
    parser, parts = runs_parser(__doc__), ["losses", "times"]
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--repeats", type=int, default=21, help="turns of the steps")
    options = parser.parse_args()
    runs = Runs(options.json, again=options.again)
    if "losses" in options.parts:
        train_all(runs, options.seeds)
    timed = (TOGETHER, RANKS, LINK), (["alone"], 1, None)
    for methods, ranks, link in timed if "times" in options.parts else ():
        case = SIZES | {"methods": methods}
        call = partial(launch, time_steps, ranks, link, repeats=options.repeats, **case)
        runs.get(case, ranks, call)


if __name__ == "__main__":
    main()
