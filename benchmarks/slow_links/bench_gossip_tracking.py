"""The steps, bytes and time of ``method="gossip"`` beside ``"quantized"``, on 8 nodes.

    python benchmarks/slow_links/bench_gossip_tracking.py --data FOLDER --json FILE [--parts times]

FOLDER has MNIST's two files t10k-*-ubyte.gz. An MLP trains with Adam, on shuffled shards and on
shards that are sorted by class. The rate is the best power of two of dense training, on a seed of
its own, and falls to zero in the second half of a run. Steps are the length of a run over that of a
dense run with the same final training loss. The ranks are real, and each counts as a node.

The times are those of whole runs on an emulated link, in which a gradient is made to take as long
as the latency. They include any fallback.
"""

import math
import sys
import time
from functools import partial
from itertools import product
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from harness.launching import launch, slowest
from harness.results import Result, Runs, runs_parser
from slow_links.bench_loops import Optimizer, events_of
from slow_links.loss_curves import decay
from slow_links.message_bits import bytes_of_all
from slow_links.perceptron_loops import SplitDigits

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.network.emulated_link import sleep_until

NODES, STEPS, GRADIENT_S = 8, 300, 0.02
LINK = 1e9, GRADIENT_S
SEEDS = 410, 411, 412
LENGTHS = 0.5, 0.71, 1, 1.41  # of the dense runs
SHARDS = "shuffled", "by class"
METHODS = {
    "quantized": {"method": "quantized"},
    "gossip": {"method": "gossip"},
    "gossip, overlap": {"method": "gossip", "overlap": True},
    "plain mixing": {"topology": "mesh", "bits": 4, "hierarchical": True},
}
PARTS = "steps", "times"


def problem(folder: str, shards: str, node: int) -> SplitDigits:
    """Return that of one node."""
    loop = SplitDigits(Path(folder), node, NODES)
    if shards == "shuffled":
        loop.own = np.array_split(np.random.default_rng(0).permutation(8000), NODES)[node]
    return loop


def log_loss(loop: SplitDigits, params: list[np.ndarray]) -> float:
    """Return that on all training images: the held-out loss is too flat to count steps."""
    logs, wanted, _ = loop.errors(params, np.arange(8000))
    return math.log(-(logs * wanted).sum() / len(logs))


def dense_loss(loops: list[SplitDigits], rate: float, seed: int, steps: int) -> float:
    """Return the logarithm of the final loss; one process stands for all nodes."""
    params = loops[0].start(np.random.default_rng(seed))
    optimizer = Optimizer(params, rate, loops[0].epsilon)
    rngs = [np.random.default_rng([seed, node]) for node in range(NODES)]
    for step in range(1, steps + 1):
        each = [loop.gradient(params, rng) for loop, rng in zip(loops, rngs, strict=True)]
        mean = [sum(one) / NODES for one in zip(*each, strict=True)]
        optimizer.update(mean, step, decay(step, steps))
    return log_loss(loops[0], params)


def baseline(folder: str, shards: str) -> Result:
    """Return the best rate, and the mean logarithm of the loss for each of the `LENGTHS`."""
    loops = [problem(folder, shards, node) for node in range(NODES)]
    rate = min((2.0**-i for i in range(4, 9)), key=lambda one: dense_loss(loops, one, 0, STEPS))
    runs = [[dense_loss(loops, rate, seed, round(STEPS * k)) for seed in SEEDS] for k in LENGTHS]
    return {"rate": rate, "log_losses": np.mean(runs, axis=1).tolist()}


def train(loop: SplitDigits, method: str, rate: float, seed: int, gradient_s: float) -> Result:
    """Return the logarithm of the final loss, the bytes, the time and any fallback; collective."""
    from mpi4py import MPI

    options = METHODS[method]
    params = loop.start(np.random.default_rng(seed))
    optimizer = Optimizer(params, rate, loop.epsilon)
    with Communicator(MPI.COMM_WORLD, node_size=1) as comm:
        average, rng = Averager(comm, **options), np.random.default_rng([seed, comm.rank])
        began = time.perf_counter()
        for step in range(1, STEPS + 1):
            done = time.perf_counter() + gradient_s
            gradients = [one.astype(np.float32) for one in loop.gradient(params, rng)]
            sleep_until(done)
            if method == "quantized":
                average(gradients, out=gradients)
            elif "method" in options:
                average.gradients(gradients, at=params, out=gradients)
            optimizer.update(gradients, step, decay(step, STEPS))
            if method != "quantized":
                average(params, out=params)
        seconds, sent = slowest(time.perf_counter() - began), bytes_of_all(comm)
        found = {"log_loss": log_loss(loop, average.finish(params)), "bytes": sent}
        if options.get("method") == "gossip":
            found |= events_of(average)
    return found | ({"seconds": seconds} if gradient_s else {})


def run_cases(folder: str, cases: list[Result], rates: dict[str, float]) -> list[Result]:
    """Run as one of the ranks."""
    from mpi4py import MPI

    loops = {shards: problem(folder, shards, MPI.COMM_WORLD.rank) for shards in SHARDS}
    return [
        train(
            loops[case["shards"]],
            case["method"],
            rates[case["shards"]],
            case["seed"],
            GRADIENT_S * (case["part"] == "times"),
        )
        for case in cases
    ]


def steps_over_dense(runs: list[Result], shards: str, method: str) -> float:
    """Return the steps of a method, as far as the `LENGTHS` tell."""
    alike = [run for run in runs if run["shards"] == shards]
    (dense,) = (run["log_losses"] for run in alike if run["part"] == "dense")
    own = [run["log_loss"] for run in alike if run["part"] == "steps" and run["method"] == method]
    curve = np.minimum.accumulate(dense)
    return float(np.exp(-np.interp(-np.mean(own), -curve, np.log(LENGTHS))))


def speedup(runs: list[Result], shards: str, method: str) -> float:
    """Return that to the same loss over quantization; fewer steps than dense count as chance."""
    timed = {(run["shards"], run["method"]): run["seconds"] for run in runs if "seconds" in run}
    base, own = (
        timed[shards, one] * max(1, steps_over_dense(runs, shards, one))
        for one in ("quantized", method)
    )
    return base / own


def main() -> None:
    """Measure what is not stored yet."""
    parser = runs_parser(__doc__)
    parser.add_argument("--data", required=True, help="the folder of MNIST")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    given = parser.parse_args()
    runs, found = Runs(given.json, again=given.again), []
    for shards in SHARDS:
        case = {"part": "dense", "shards": shards}
        found.append(runs.find(case) or runs.get(case, 1, partial(baseline, given.data, shards)))
    rates = {run["shards"]: run["rate"] for run in found}
    for part in given.parts:
        is_timed = part == "times"
        grid = product(SHARDS, list(METHODS)[: 3 if is_timed else None], SEEDS[: is_timed or None])
        wanted = [{"part": part, "shards": a, "method": b, "seed": c} for a, b, c in grid]
        if cases := [case for case in wanted if not runs.find(case)]:
            link = {"link": LINK, "emulated": True} if is_timed else {}
            arguments = {"folder": given.data, "cases": cases, "rates": rates}
            results = launch(run_cases, NODES, with_torch=False, **link, **arguments)
            for case, result in zip(cases, results, strict=True):
                runs.get(case, NODES, result.copy)


if __name__ == "__main__":
    main()
