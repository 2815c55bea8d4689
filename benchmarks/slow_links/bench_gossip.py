"""Gossip in 4 bits with overlap, beside plain gossip, all-reduce in 4 bits and PeriodicSync.

    python benchmarks/slow_links/bench_gossip.py --json FILE

It times steps on a ring of 4 and a mesh of 16 ranks. As in bench_uneven.py, ranks sleep until a
gradient has taken 60 ms, here on an emulated link of 100 Mbit/s and 50 ms. The methods take turns,
in a loop of the user's own. Gossip in 4 bits is that of `Averager`, and is also timed in the loop
of ``paropt train``. Both have mixing momentum, whose losses are those of bench_gossip_steps.py.
"""

import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).parents[1]))

import torch
from harness.launching import launch, seconds
from harness.results import Result, Runs, runs_parser
from slow_links import engine
from slow_links.bench_uneven import GRADIENT_S, everybody
from slow_links.language_model import GPT, Text
from slow_links.loops import in_engine, in_own_loop
from slow_links.methods import SIZES

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.network.emulated_link import sleep_until
from paropt_hpc.torch import PeriodicSync
from paropt_hpc.train import SGD

PLAIN = {4: "gossip on a ring", 16: "gossip on a mesh"}
LINK, TURNS, STEPS = (1e8, 0.05), 3, 16
IN_ENGINE = ", in paropt train"


def stepper(method: str, comm: Communicator) -> Callable[[], object]:
    """Return what follows a gradient, which is noise."""
    torch.manual_seed(0)
    model = GPT(Text.read(None).symbols, SIZES["width"], SIZES["blocks"])
    if method == "PeriodicSync":
        for parameter in model.parameters():
            parameter.grad = torch.randn_like(parameter)
        sync = PeriodicSync(model, optimizer := torch.optim.SGD(model.parameters()))
        return lambda: (optimizer.step(), sync.step())
    params, noise = torch.randn(2, sum(map(torch.numel, model.parameters()))).numpy()
    strategy = engine.strategy_of(method, comm, SGD(1e-3), SIZES["steps"])
    strategy.start(params)
    return lambda: strategy.step(params, noise.copy())


def time_steps() -> Result:
    """Return the seconds of a step of each method: the median of some turns."""

    def loop(method: str, count: int) -> None:
        for _ in range(count):
            sleep_until(time.perf_counter() + GRADIENT_S)
            steps[method]()

    def timed(method: str) -> float:
        loop(method, 4)  # fills the link, as it is in a long training
        return seconds(partial(loop, method, STEPS), together=False) / STEPS

    with everybody() as comm:
        ours = PLAIN[comm.size] + engine.OVERLAPPED
        names = "PeriodicSync", "4 bits", PLAIN[comm.size]
        steps = {name: stepper(name, comm) for name in names}
        options = {"topology": engine.GRAPHS[PLAIN[comm.size]], "bits": 4, "overlap": True}
        loops = {name: partial(timed, name) for name in names}
        loops[ours] = partial(in_own_loop, comm, **options)
        loops[ours + IN_ENGINE] = partial(in_engine, comm, strategy={"name": "gossip", **options})
        turns = [{name: one() for name, one in loops.items()} for _ in range(TURNS)]
    return {"step_s": {name: median(turn[name] for turn in turns) for name in loops}}


def main() -> None:
    """Measure what is not stored yet."""
    options = runs_parser(__doc__).parse_args()
    runs = Runs(options.json, again=options.again)
    for ranks in PLAIN:
        measure = partial(launch, time_steps, ranks, LINK, emulated=True)
        runs.get({"part": "times", "ranks": ranks}, ranks, measure)


if __name__ == "__main__":
    main()
