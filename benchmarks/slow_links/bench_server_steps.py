"""The final loss under a parameter server, whose workers are equal, unequal or stall at random.

    python benchmarks/slow_links/bench_server_steps.py --json FILE [--parts start gpt ...]

One process runs the package's rule on a simulated clock, so the results do not depend on timing.
The cases are those of bench_uneven.py, and the time of a gradient also varies by 20 %.

start: lengths of the synchronous start, on seeds of their own and with the short warm-up.
gpt: the policy "speculate" with the settings of bench_tuned_ddp.py, and with the short warm-up.
wait: the policy "wait" with the tuned warm-up, clipping and a rate of its own.
cnn: both policies on the CNN of bench_few_bits_steps.py, with SGD.
"""

import itertools
import platform
import sys
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
import torch
from harness.results import Result, Runs, runs_parser
from slow_links.bench_few_bits_steps import TASKS
from slow_links.bench_tuned_ddp import SEEDS, TUNING_SEED
from slow_links.bench_uneven import CASES, GRADIENT_S
from slow_links.curves import search_rate, tuned_settings
from slow_links.flat_model import CLIP_NORM, FlatModel, adamw
from slow_links.methods import WARMUP, schedule
from slow_links.simulated_server import simulate

from paropt_hpc.train import SGD
from paropt_hpc.train.strategies.parameter_server import default_bound
from paropt_hpc.train.strategies.server_scheduler import (
    DEFAULT_BOUND,
    SYNCHRONOUS_STEPS,
    Sequencer,
    SpeculatingSequencer,
)
from paropt_hpc.train.strategies.server_slice import ServerSlice

GPT, CNN, JITTER = "gpt-adamw", "cnn-sgd", 0.2


def train(
    task: str, policy: str, workers: int, case: str, lr: float, warmup: int, start: int, seed: int
) -> Result:
    """Return the final losses, and the time of a step in units of one gradient."""
    kind, steps, draws = TASKS[task], TASKS[task].steps, np.random.default_rng([seed, workers])
    model = FlatModel(kind.text(), seed, steps, kind.windows, kind.model)
    optimizer, clip_norm = adamw(lr, steps, warmup), CLIP_NORM
    if task == CNN:
        optimizer, clip_norm = SGD(lambda step: lr * schedule(step, steps, warmup), 0.9), None
    server = ServerSlice(model.params.copy(), optimizer, workers, clip_norm=clip_norm)
    sequencer, look_ahead = SpeculatingSequencer(workers, DEFAULT_BOUND, start), 0
    if policy == "wait":
        bound = default_bound(steps, workers, workers)
        sequencer, look_ahead = Sequencer(workers, bound, policy, workers), 1

    def gradient(pulled: np.ndarray, number: int) -> np.ndarray:
        model.params[:] = optimizer.ahead(pulled, look_ahead)
        return model.gradient(*divmod(number, workers), workers)

    def duration(worker: int) -> float:
        return paces[worker]() / GRADIENT_S * draws.uniform(1 - JITTER, 1 + JITTER)

    paces = [CASES[case].pace(worker, seed) for worker in range(workers)]
    costs = simulate(sequencer, server, steps, gradient, duration)
    model.params[:] = server.params
    return model.losses() | costs | {"python": platform.python_version()}  # of the text


def run(runs: Runs, task: str, seed: int, **changes: object) -> Result:
    """Return a training, by default with one straggler among 4 and with DDP's short warm-up."""
    case = {"task": task, "policy": "speculate", "workers": 4, "case": "slow", "seed": seed}
    case |= {"lr": TASKS[task].lr, "warmup": WARMUP, "start": SYNCHRONOUS_STEPS} | changes
    return runs.get(case, 1, partial(train, **case))


def wait(runs: Runs, task: str, first_rate: float, warmup: int) -> None:
    """Tune the rate of the policy "wait", and train the other seeds with it."""
    once = partial(run, runs, task, policy="wait", warmup=warmup, start=0)
    best = search_rate(lambda lr: once(TUNING_SEED, lr=lr), first_rate)[0]["lr"]
    for seed in SEEDS:
        once(seed, lr=best)


def main() -> None:
    """Train what is not stored yet."""
    parser, parts = runs_parser(__doc__), ["start", "gpt", "wait", "cnn"]
    warmups = {"tuned": tuned_settings(), "short": {}}
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    parser.add_argument("--starts", nargs="+", type=int, default=[0, 50, 100])
    parser.add_argument("--workers", nargs="+", type=int, choices=(2, 4, 8, 16), default=[4, 16])
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--warmups", nargs="+", choices=warmups, default=list(warmups))
    options = parser.parse_args()
    runs = Runs(options.json, again=options.again)
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    if "start" in options.parts:
        for start, seed in itertools.product(options.starts, range(TUNING_SEED, TUNING_SEED + 3)):
            run(runs, GPT, seed, start=start)
    if "gpt" in options.parts:
        ways = options.workers, map(warmups.get, options.warmups), options.cases, SEEDS
        for workers, settings, case, seed in itertools.product(*ways):
            run(runs, GPT, seed, workers=workers, case=case, **settings)
    if "wait" in options.parts:
        wait(runs, GPT, 1.5e-3, tuned_settings()["warmup"])
    if "cnn" in options.parts:
        for seed in SEEDS:
            run(runs, CNN, seed)
        wait(runs, CNN, TASKS[CNN].lr / 2, WARMUP)


if __name__ == "__main__":
    main()
