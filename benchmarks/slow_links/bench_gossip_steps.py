"""The losses of gossip in 4 bits, with and without mixing momentum, on real ranks.

    python benchmarks/slow_links/bench_gossip_steps.py --json FILE [--cases gpt-mesh-16]

The GPT's baseline is that of bench_tuned_ddp.py. Its rates and warm-up follow a few runs of seed 3
with momentum; the product of rate and weight decay is DDP's. The CNN keeps the settings of
DDP in bench_few_bits_steps.py. With two texts, one half of the ring reads code and the other prose,
and one rank stands for DDP.
"""

import itertools
import platform
import sys
from functools import partial
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).parents[1]))

import torch
from harness.launching import launch
from harness.results import Result, Runs, runs_parser
from slow_links.bench_few_bits_steps import Convolutions, characters, code_and_prose, small_gpt
from slow_links.flat_model import CLIP_NORM, FlatModel
from slow_links.language_model import LENGTH
from slow_links.methods import SIZES, WARMUP, loss_on, schedule

from paropt_hpc.comm import Communicator, topology
from paropt_hpc.train import SGD, AdamW, Gossip
from paropt_hpc.train.optimizers import Optimizer
from paropt_hpc.train.strategies._mixing_weights import default_momentum

SEEDS, RULES, DDP_LENGTHS = (0, 1, 2), ("momentum", "plain"), (800, 600)
DECAY_PER_STEP = 0.006 * 0.1  # DDP's rate times its weight decay


class Case(NamedTuple):
    """What is trained, and how."""

    task: str
    graph: str
    ranks: int
    lr: float
    warmup: int = 400
    overlap: bool = False


CASES = {
    "gpt-ring-4": Case("gpt", "ring", 4, 0.012),
    "gpt-mesh-16": Case("gpt", "mesh", 16, 0.024),
    "gpt-ring-16": Case("gpt", "ring", 16, 0.016),
    "gpt-ring-4-overlap": Case("gpt", "ring", 4, 0.012, overlap=True),
    "gpt-mesh-16-overlap": Case("gpt", "mesh", 16, 0.024, overlap=True),
    "cnn": Case("cnn", "ring", 8, 0.1, WARMUP),
    "cnn-two-texts": Case("cnn-two-texts", "ring", 8, 0.1, WARMUP),
}


class TwoTexts(FlatModel):
    """The CNN, with code in the first half of a batch and prose in the second."""

    def __init__(self, seed: int, steps: int, windows: int) -> None:
        super().__init__(code_and_prose(), seed, steps, windows, Convolutions)
        half = len(self.text.train) // 2
        self._starts %= half - LENGTH
        self._starts[:, windows // 2 :] += half


def model_and_optimizer(case: Case, seed: int, steps: int) -> tuple[FlatModel, Optimizer]:
    """Return those of one rank."""

    def rate(step: int) -> float:
        return case.lr * schedule(step, steps, case.warmup)

    sizes = seed, steps, SIZES["windows"]
    if case.task == "gpt":
        optimizer = AdamW(rate, (0.9, 0.99), weight_decay=DECAY_PER_STEP / case.lr)
        return FlatModel(characters(), *sizes, small_gpt), optimizer
    if case.task == "cnn":
        return FlatModel(characters(), *sizes, Convolutions), SGD(rate, 0.9)
    return TwoTexts(*sizes), SGD(rate, 0.9)


def train(comm: Communicator, case: Case, rule: str, seed: int, steps: int) -> Result:
    """Return the final loss of the ranks' mean; collective."""
    model, optimizer = model_and_optimizer(case, seed, steps)
    graph = topology.make(case.graph, comm.size)
    momentum = default_momentum(graph, 4, case.overlap) if rule == "momentum" else 0.0
    gossip = Gossip(comm, optimizer, graph, bits=4, overlap=case.overlap, mixing_momentum=momentum)
    gossip.clip_norm = CLIP_NORM if case.task == "gpt" else None
    gossip.start(model.params)
    for step in range(steps):
        gossip.step(model.params, model.gradient(step, comm.rank, comm.size))
    gossip.finish(model.params)
    return {"loss": loss_on(model.module, model.text.report), "mixing_momentum": momentum}


def train_all(wanted: list[Result]) -> list[Result]:
    """Train several runs in one job, which is slow to start."""
    from mpi4py import MPI

    torch.set_flush_denormal(True)
    with Communicator(MPI.COMM_WORLD) as comm:
        return [
            train(comm, Case(*map(run.get, Case._fields)), run["rule"], run["seed"], run["steps"])
            for run in wanted
        ]


def measure(runs: Runs, case: Case, rule: str, steps: int = SIZES["steps"]) -> None:
    """Train the seeds that are not stored yet."""
    wanted = [case._asdict() | {"rule": rule, "steps": steps, "seed": seed} for seed in SEEDS]
    if missing := [run for run in wanted if not runs.find(run)]:
        for run, found in zip(missing, launch(train_all, case.ranks, wanted=missing), strict=True):
            runs.get(run, case.ranks, partial(dict, found, python=platform.python_version()))


def main() -> None:
    """Train what is not stored yet."""
    parser = runs_parser(__doc__)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--rules", nargs="+", choices=RULES, default=RULES)
    options = parser.parse_args()
    runs = Runs(options.json, again=options.again)
    for rule, name in itertools.product(options.rules, options.cases):
        measure(runs, case := CASES[name], rule)
        for steps in DDP_LENGTHS if case.task == "cnn-two-texts" else ():
            measure(runs, case._replace(ranks=1), "plain", steps)


if __name__ == "__main__":
    main()
