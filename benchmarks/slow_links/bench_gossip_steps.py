"""The losses of gossip in 4 bits, with and without mixing momentum, on real ranks.

    python benchmarks/slow_links/bench_gossip_steps.py --json FILE [--cases gpt-mesh-16]

The GPT's baseline is that of bench_tuned_ddp.py. Its rates and warm-up follow a few runs of seed 3
with momentum; the product of rate and weight decay is DDP's. The CNN keeps the settings of
DDP in bench_few_bits_steps.py. With two texts, one half of the ring reads code and the other prose,
and one rank stands for DDP. So it does for the LSTM, which has plain SGD with a high rate and tight
clipping, as is usual for such models. Hierarchical gossip runs on nodes of 4 ranks, with momentum
and without tuning: `Averager` has the rate of 16 ranks, and `paropt train` that of 4.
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
from slow_links.word_model import LSTM, words

from paropt_hpc.comm import Communicator, topology
from paropt_hpc.gossip.stable_weights import default_momentum
from paropt_hpc.kernels.arrays import clip
from paropt_hpc.train import SGD, AdamW, Averager, Gossip
from paropt_hpc.train.optimizers import Optimizer

SEEDS, RULES, NODE_SIZE = (0, 1, 2), ("momentum", "plain"), 4
# The rules of hierarchical gossip: what `Averager` does, and what `paropt train` does.
PARAMETERS, GRADIENTS = "nodes average parameters", "nodes average gradients"
DDP_LENGTHS = {"cnn-two-texts": (800, 600), "lstm": (500, 350, 250)}  # gossip takes the first
CLIP_NORMS = {"gpt": CLIP_NORM, "lstm": 0.25}
DECAY_PER_STEP = 0.006 * 0.1  # DDP's rate times its weight decay


class Case(NamedTuple):
    """What is trained, and how."""

    task: str
    graph: str
    ranks: int
    lr: float
    warmup: int = 400
    overlap: bool = False
    rule: str | None = None  # by default each of RULES


CASES = {
    "gpt-ring-4": Case("gpt", "ring", 4, 0.012),
    "gpt-mesh-16": Case("gpt", "mesh", 16, 0.024),
    "gpt-ring-16": Case("gpt", "ring", 16, 0.016),
    "gpt-ring-4-overlap": Case("gpt", "ring", 4, 0.012, overlap=True),
    "gpt-mesh-16-overlap": Case("gpt", "mesh", 16, 0.024, overlap=True),
    "cnn": Case("cnn", "ring", 8, 0.1, WARMUP),
    "cnn-two-texts": Case("cnn-two-texts", "ring", 8, 0.1, WARMUP),
    "lstm": Case("lstm", "mesh", 4, 20.0, WARMUP, False, "momentum"),
    "lstm-overlap": Case("lstm", "mesh", 4, 20.0, WARMUP, True, "momentum"),
    "gpt-nodes-averager": Case("gpt", "ring", 16, 0.024, rule=PARAMETERS),
    "gpt-nodes-averager-overlap": Case("gpt", "ring", 16, 0.024, overlap=True, rule=PARAMETERS),
    "gpt-nodes-train": Case("gpt", "ring", 16, 0.012, rule=GRADIENTS),
    "gpt-nodes-train-overlap": Case("gpt", "ring", 16, 0.012, overlap=True, rule=GRADIENTS),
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
    if case.task == "lstm":
        return FlatModel(words(), *sizes, LSTM), SGD(rate, 0.0)
    return TwoTexts(*sizes), SGD(rate, 0.9)


def train(comm: Communicator, case: Case, seed: int, steps: int) -> Result:
    """Return the final loss of the ranks' mean; collective."""
    model, optimizer = model_and_optimizer(case, seed, steps)
    by_nodes = case.rule not in RULES
    graph = topology.make(case.graph, comm.shape.nodes if by_nodes else comm.size)
    momentum = 0.0 if case.rule == "plain" else default_momentum(graph, 4, case.overlap)
    options = {"bits": 4, "overlap": case.overlap, "mixing_momentum": momentum}
    options |= {"hierarchical": True} if by_nodes else {}
    gradients = (model.gradient(step, comm.rank, comm.size) for step in range(steps))
    if case.rule == PARAMETERS:
        average = Averager(comm, topology=case.graph, **options)
        for gradient in gradients:
            clip(gradient, CLIP_NORMS[case.task])
            optimizer.update(model.params, gradient)
            average(model.params, out=model.params)
        average.finish(model.params, out=model.params)
    else:
        gossip = Gossip(comm, optimizer, graph, **options)
        gossip.clip_norm = CLIP_NORMS.get(case.task)
        gossip.start(model.params)
        for gradient in gradients:
            gossip.step(model.params, gradient)
        gossip.finish(model.params)
    return {"loss": loss_on(model.module, model.text.report), "mixing_momentum": momentum}


def train_all(wanted: list[Result]) -> list[Result]:
    """Train several runs in one job, which is slow to start."""
    from mpi4py import MPI

    torch.set_flush_denormal(True)
    node_size = None if wanted[0]["rule"] in RULES else NODE_SIZE
    with Communicator(MPI.COMM_WORLD, node_size=node_size) as comm:
        return [
            train(comm, Case(*map(run.get, Case._fields)), run["seed"], run["steps"])
            for run in wanted
        ]


def measure(runs: Runs, case: Case, steps: int) -> None:
    """Train the seeds that are not stored yet."""
    wanted = [case._asdict() | {"steps": steps, "seed": seed} for seed in SEEDS]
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
        case = CASES[name]._replace(rule=CASES[name].rule or rule)
        lengths = DDP_LENGTHS.get(case.task, ())
        measure(runs, case, max(lengths, default=SIZES["steps"]))
        for steps in lengths:
            measure(runs, case._replace(ranks=1, overlap=False, rule="plain"), steps)


if __name__ == "__main__":
    main()
