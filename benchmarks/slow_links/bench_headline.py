"""The README's snippet beside DDP, float16 gradients, PowerSGD and one rank alone, all with AdamW.

    sudo python benchmarks/slow_links/bench_headline.py --json FILE

Steps are timed between two hosts at 100 Mbit/s, in turns. Losses do not depend on the link, so the
trainings run without it. On the first seed each learning rate is halved or doubled until both
neighbours are worse, on another part of the text than the reported one; float16 takes the rate of
DDP. One rank with the whole batch computes DDP's gradients, so it is only timed. The baselines clip
their gradients, which allows them a higher rate. Each run is saved at once; the next call skips it.
"""

import itertools
import sys
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import torch.distributed as dist
from harness.launching import bytes_sent, launch, slowest
from harness.results import Result, Runs, runs_parser
from harness.timing import Bench
from slow_links.curves import search_rate
from slow_links.language_model import Text
from slow_links.methods import (
    BEFORE,
    POWER,
    Method,
    Training,
    adamw,
    clipped_adamw,
    every_step,
    learn,
    rarely,
)
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

RANKS, LINK = 2, (1e8, 0.0)
TIMED = 20  # steps in a turn: whole rounds of PeriodicSync
POINTS = 10  # of a curve
ALONE, HALF = "one rank alone", "DDP, float16"
METHODS = {
    "PeriodicSync": Method(adamw, rarely(), (6e-3,)),
    "DDP": Method(clipped_adamw, every_step("gloo"), (6e-3,)),
    HALF: Method(clipped_adamw, every_step("gloo", lambda group: (group, fp16_compress_hook)), ()),
    "DDP, PowerSGD rank 4": Method(clipped_adamw, POWER, (6e-3,)),
    ALONE: Method(clipped_adamw, lambda model, _: (model, None), ()),
}
TOGETHER = [method for method in METHODS if method != ALONE]


def train(method: str, lr: float, seed: int, steps: int, **sizes: int) -> Result:
    """Return the losses of a training; the last ones are those of the synchronised model."""
    training = Training(METHODS[method], lr, seed, steps, Text.read(None), **sizes)
    result = learn(training, steps, max(1, steps // POINTS))
    if training.sync is not None:
        training.sync.synchronize()
        result["curve"][-1] = steps, training.loss(training.text.report)
        result["choose"] = training.loss(training.text.choose)
    return result


def time_steps(methods: list[str], repeats: int, steps: int, **sizes: int) -> Result:
    """Return the seconds of a step in every turn, and its bytes, by method."""
    text, sent = Text.read(None), dict.fromkeys(methods, 0.0)
    trainings = {name: Training(METHODS[name], 4e-3, 0, steps, text, **sizes) for name in methods}
    for name, training in trainings.items():
        training.run(BEFORE)
        if name != ALONE:
            before = bytes_sent()
            training.run(TIMED)
            sent[name] = (bytes_sent() - before) / TIMED
    calls = {name: partial(training.run, TIMED) for name, training in trainings.items()}
    turns = Bench("headline", repeats, dist.barrier, slowest).measure(calls)
    return {
        "step_s": {name: [seconds / TIMED for seconds in turns[name]] for name in methods},
        "step_bytes": sent,
        "parameters": sum(param.numel() for param in training.model.parameters()),
    }


def main() -> None:
    """Time the steps, choose the rates, and train the other seeds."""
    parser = runs_parser(__doc__)
    sizes = {"steps": 800, "windows": 8, "width": 96, "blocks": 2}
    for name, default in (sizes | {"seeds": 3, "repeats": 7}).items():
        parser.add_argument(f"--{name}", type=int, default=default)
    options = parser.parse_args()
    sizes = {name: getattr(options, name) for name in sizes}
    runs = Runs(options.json, again=options.again)
    if not all(sizes.items() <= run.items() for run in runs.runs):
        parser.error(f"{options.json} has runs of other sizes than {sizes}; name another file")
    for methods, ranks, link in ((TOGETHER, RANKS, LINK), ([ALONE], 1, None)):
        case = sizes | {"methods": methods, "repeats": options.repeats}
        runs.get(case, ranks, partial(launch, time_steps, ranks, link, **case))

    def trained(method: str, seed: int, lr: float) -> Result:
        case = sizes | {"method": method, "lr": lr, "seed": seed}
        return runs.get(case, RANKS, partial(launch, train, RANKS, **case))

    rates = {
        name: search_rate(partial(trained, name, 0), *method.rates)[0]["lr"]
        for name, method in METHODS.items()
        if method.rates
    }
    rates[HALF] = rates["DDP"]
    for seed, method in itertools.product(range(options.seeds), TOGETHER):
        trained(method, seed, rates[method])


if __name__ == "__main__":
    main()
