"""The final losses of Adam on unequal data: dense, quantized, and by gossip with tracking or not.

    python benchmarks/slow_links/bench_gossip_tracking.py --data FOLDER --json FILE [--nodes 4]

FOLDER has MNIST's two files t10k-*-ubyte.gz. The ranks are real, and each counts as a node. The
rate falls to zero in the second half of a run. Gossip has the root of the nodes times the dense
rate, and with tracking their fourth root. These factors were chosen on seeds below 100.
"""

import logging
import sys
from itertools import product
from logging.handlers import BufferingHandler
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from harness.launching import launch
from harness.results import Result, Runs, runs_parser
from slow_links.bench_loops import Optimizer
from slow_links.field_loops import Loop
from slow_links.loss_curves import decay
from slow_links.message_bits import bytes_of_all
from slow_links.perceptron_loops import PhysicsInformed, SplitDigits

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator

# Each with the rate of dense training.
PROBLEMS = {
    "physics-informed network": (PhysicsInformed, 0.002),
    "MLP, split by class": (SplitDigits, 0.003),
}
# Each with the options of its `Averager`, and the power of the nodes that multiplies the rate.
METHODS = {
    "dense": ({}, 0),
    "quantized": ({"method": "quantized"}, 0),
    "gossip": ({"method": "gossip"}, 0.5),
    "tracking": ({"method": "gossip"}, 0.25),
    "tracking, overlap": ({"method": "gossip", "overlap": True}, 0.25),
}
SEEDS = {4: range(300, 305), 16: range(300, 303)}  # by the number of nodes


def train(comm: Communicator, loop: Loop, method: str, rate: float, seed: int) -> float:
    """Return the final loss; collective."""
    options, _ = METHODS[method]
    gossips = options.get("method") == "gossip"
    params = loop.start(np.random.default_rng(seed))
    rng = np.random.default_rng([seed, comm.rank])
    optimizer = Optimizer(params, rate, loop.epsilon)
    average = Averager(comm, **options)
    track = Averager(comm, method="gossip", mixing_momentum=0) if "tracking" in method else None
    offsets = [np.zeros_like(one) for one in params]
    for step in range(1, loop.steps + 1):
        gradients = own = [one.astype(np.float32) for one in loop.gradient(params, rng)]
        if track:
            gradients = track(list(map(np.add, own, offsets)))
            offsets = list(map(np.subtract, gradients, own))
        elif not gossips:
            gradients = average(own)
        optimizer.update(gradients, step, decay(step, loop.steps))
        if gossips:
            average(params, out=params)
    return float(loop.loss(average.finish(params) if gossips else params))


def run_case(folder: str, problem: str, method: str) -> Result:
    """Return the rate, the mean bytes, and by seed the losses and the warnings; collective."""
    from mpi4py import MPI

    kind, dense_rate = PROBLEMS[problem]
    logging.getLogger("paropt_hpc").addHandler(log := BufferingHandler(1000))
    with Communicator(MPI.COMM_WORLD, node_size=1) as comm:
        loop = kind(Path(folder), comm.rank, comm.size)
        rate = dense_rate * comm.size ** METHODS[method][1]
        found: Result = {"rate": rate, "losses": [], "warnings": []}
        for seed in SEEDS[comm.size]:
            found["losses"].append(train(comm, loop, method, rate, seed))
            found["warnings"].append([record.name for record in log.buffer])
            log.flush()
        return found | {"bytes": bytes_of_all(comm) / len(SEEDS[comm.size])}


def run_cases(folder: str, cases: list[Result]) -> list[Result]:
    """Run as one of the ranks."""
    return [run_case(folder, case["problem"], case["method"]) for case in cases]


def main() -> None:
    """Train what is not stored yet."""
    parser = runs_parser(__doc__)
    parser.add_argument("--data", required=True, help="the folder of MNIST")
    parser.add_argument("--nodes", nargs="+", type=int, choices=SEEDS, default=list(SEEDS))
    options = parser.parse_args()
    runs = Runs(options.json, again=options.again)
    for nodes in options.nodes:
        pairs = product(PROBLEMS, METHODS)
        wanted = [{"problem": name, "method": method, "nodes": nodes} for name, method in pairs]
        if cases := [case for case in wanted if not runs.find(case)]:
            found = launch(run_cases, nodes, with_torch=False, folder=options.data, cases=cases)
            for case, result in zip(cases, found, strict=True):
                runs.get(case, nodes, result.copy)


if __name__ == "__main__":
    main()
