"""The final losses of 4-bit gossip under several mixing rules. One process simulates all nodes.

    python benchmarks/slow_links/bench_gossip_rules.py --data FOLDER --json FILE

The problems are those of bench_loops.py, on their own nodes and on further graphs, the split
classes of bench_unequal_data.py, and a quadratic for optimizers with momentum. FOLDER is that of
bench_loops.py. The rules were chosen on seeds below 100. A loss that has grown is stored as null.
"""

import math
import sys
from collections.abc import Iterator
from functools import lru_cache, partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
import torch
from harness.results import Result, Runs, runs_parser
from slow_links import bench_unequal_data as split_classes
from slow_links.bench_loops import LOOPS, SEEDS, Optimizer
from slow_links.field_loops import Arrays, Loop
from slow_links.simulated_gossip import SimulatedGossip

from paropt_hpc.comm import topology
from paropt_hpc.gossip.mixer import Rule
from paropt_hpc.gossip.weights import OverlapTuning, mixing_rule, overlap_rule
from paropt_hpc.kernels.reference.few_bits import block_of
from paropt_hpc.train import SGD

BITS = 4
GRAPHS = ("mesh", 4), ("mesh", 16), ("ring", 8), ("ring", 16)  # a mesh of 4 is a ring
# The rate in units of 1 / L, the momentum, and whether it is Nesterov's. All-reduce is stable.
MOMENTA = (1.5, 0.9, False), (3, 0.9, False), (1, 0.95, False), (1, 0.99, True)


def rules(graph: str, nodes: int) -> dict[str, Result]:
    """Return the options of `SimulatedGossip` for each rule."""
    edges = topology.make(graph, nodes)
    default = mixing_rule(edges, BITS, False, 0.9)
    return {
        "default": {},
        "plain": {"mixing_momentum": 0},
        "full weights": {"rule": Rule(1, 1, 0.9, 0.2)},
        "stronger weights": {"rule": Rule(min(1, 4 / 3 * default.gain), 1, 0.93, 0.5)},
        "overlap, momentum": {"overlap": True},
        "overlap": {"overlap": True, "rule": overlap_rule(edges, BITS, OverlapTuning())},
    }


@lru_cache(1)
def loops_of(folder: Path, name: str, nodes: int) -> list[Loop]:
    """Return the problem as each node sees it."""
    return [LOOPS[name][0](folder, node, nodes) for node in range(nodes)]


def in_rows(of_nodes: list[Arrays]) -> tuple[np.ndarray, list[Arrays]]:
    """Return a row for each node, in which each array begins a block, and views of the arrays."""
    starts = np.cumsum([0, *(one.size + -one.size % block_of(BITS) for one in of_nodes[0])])
    rows = np.zeros((len(of_nodes), starts[-1]), np.float32)
    views: list[Arrays] = [[] for _ in rows]
    for row, arrays, own in zip(rows, of_nodes, views, strict=True):
        for start, one in zip(starts, arrays, strict=False):
            own.append(row[start : start + one.size].reshape(one.shape))
            own[-1][:] = one
    return rows, views


def field_loop(folder: Path, case: Result, seed: int, options: Result) -> float | None:
    """Train as bench_loops.py does."""
    nodes = len(case["sizes"])
    loops = loops_of(folder, case["problem"], nodes)
    first = loops[0]
    rows, params = in_rows([loop.start(np.random.default_rng(seed)) for loop in loops])
    initial = first.loss(params[0])
    rngs = [np.random.default_rng([seed, node]) for node in range(nodes)]
    optimizers = [Optimizer(own, case["rate"], first.epsilon) for own in params]
    gossip = None
    for step in range(1, first.steps + 1):
        for loop, own, rng, optimizer in zip(loops, params, rngs, optimizers, strict=True):
            gradients = [one.astype(np.float32) for one in loop.gradient(own, rng)]
            optimizer.update(gradients, step, math.sqrt(nodes) if loop.epsilon else 1)
        gossip = gossip or SimulatedGossip(case["graph"], case["sizes"], rows.mean(0), **options)
        gossip(rows)
        for own in params:
            first.project(own)
    rows[:] = rows.mean(0, float)
    loss = float(first.loss(params[0]))
    return loss if loss <= initial else None


def quadratic(case: Result, seed: int, options: Result) -> float | None:
    """Minimize with a condition number of 1000 and 2% of noise; return the relative loss."""
    rng = np.random.default_rng(seed)
    curvatures = np.geomspace(1e-3, 1, 256)
    rows = np.ones((len(case["sizes"]), len(curvatures)))
    optimizer = SGD(case["rate"], case["momentum"], nesterov=case["nesterov"])
    gossip = SimulatedGossip(case["graph"], case["sizes"], rows[0], **options)
    for _ in range(600):
        optimizer.update(
            rows.ravel(), (curvatures * rows * rng.normal(1, 0.02, rows.shape)).ravel()
        )
        gossip(rows)
    loss = float(np.average(rows.mean(0) ** 2, weights=curvatures))
    return loss if loss <= 1 else None


@np.errstate(all="ignore")
def loss_of(folder: Path, case: Result, seed: int, options: Result) -> float | None:
    """Return the final loss of one run."""
    if case["problem"] == "quadratic":
        return quadratic(case, seed, options)
    if case["problem"] == "logistic regression":
        return split_classes.regression(folder, "default", seed, **options)["error"]
    if case["problem"] == "CNN":
        run = case["sizes"], case["rate"], split_classes.STEPS, seed
        return split_classes.network(folder, "pairwise_weights", *run, **options)["loss"]
    return field_loop(folder, case, seed, options)


def race(folder: Path, case: Result) -> Result:
    """Return the losses of each rule by seed."""
    return {
        name: [loss_of(folder, case, seed, options) for seed in SEEDS]
        for name, options in rules(case["graph"], len(case["sizes"])).items()
    }


def cases() -> Iterator[Result]:
    """Yield each problem with its graph, the ranks of each node, and its optimizer."""
    for rate, momentum, nesterov in MOMENTA:
        optimizer = {"rate": rate, "momentum": momentum, "nesterov": nesterov}
        yield {"problem": "quadratic", "graph": "mesh", "sizes": [1] * 8, **optimizer}
    yield {"problem": "logistic regression", "graph": "ring", "sizes": [1] * 6}
    for sizes in split_classes.EQUAL, split_classes.UNEQUAL, [1] * 16:
        yield {"problem": "CNN", "graph": "mesh", "sizes": sizes, "rate": min(split_classes.RATES)}
    yield {"problem": "regression", "graph": "mesh", "sizes": [1] * 8, "rate": 0.7}
    for name, (_, stored) in LOOPS.items():
        own = [(rate, "mesh", nodes) for rate, nodes in stored]
        further = [(rate, *graph) for rate, _ in stored for graph in GRAPHS]
        for rate, graph, nodes in dict.fromkeys(own + further):
            yield {"problem": name, "graph": graph, "sizes": [1] * nodes, "rate": rate}


def main() -> None:
    """Train what is not stored yet."""
    parser = runs_parser(__doc__)
    parser.add_argument("--data", type=Path, required=True, help="the folder of MNIST and the text")
    options = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    runs = Runs(options.json, again=options.again)
    for case in cases():
        runs.get(case, 1, partial(race, options.data, case))


if __name__ == "__main__":
    main()
