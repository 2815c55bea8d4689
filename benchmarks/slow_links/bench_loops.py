"""The steps that the three methods need on small problems, over those of dense training.

    python benchmarks/slow_links/bench_loops.py --data FOLDER --json FILE [--loops regression ...]

FOLDER has MNIST's two files t10k-*-ubyte.gz, and text/tinyshakespeare.txt.gz. The ranks are real,
and each counts as a node. All runs have the constant rate of the dense one. The constants of Top-k
and of gossip were chosen on seeds below 200. The next call skips the stored runs.

A method's figure is its steps to the best loss of a dense run with the same start and batches,
over the steps of that run. The loss is taken every 10 steps, and smoothed over three values. If a
method does not reach that loss, its whole run is compared with the steps that the dense run needs
for the method's best one.

The control is dense training from the same start with other batches. Where its steps are off by
more than 5% for any seed, the loss is too flat to count them, and all runs are repeated with a rate
that falls linearly to zero over the second half. The target is then the final dense loss at the
constant rate, or the dense loss halfway through the decay if that is higher.
"""

import logging
import math
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from harness.launching import launch
from harness.results import Result, Runs, runs_parser
from slow_links import field_loops, perceptron_loops
from slow_links.field_loops import Arrays, Loop
from slow_links.loss_curves import PERIOD, Curves, decay, is_off, scores
from slow_links.message_bits import SETTLED, bytes_of_all, message_bits

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator

# Each with its rates and numbers of nodes.
LOOPS = {
    "regression": (field_loops.Regression, [(0.02, 2), (0.2, 2), (0.3, 2), (0.3, 4), (0.6, 8)]),
    "regression of the README": (field_loops.WholeRegression, [(0.02, 2), (0.02, 4)]),
    "word2vec": (field_loops.Word2Vec, [(10, 2), (10, 4)]),
    "tomography": (field_loops.Tomography, [(1, 4)]),
    "sparse coding": (field_loops.SparseCoding, [(2, 4), (2, 8)]),
    "sparse coding, unequal data": (field_loops.UnequalSparseCoding, [(2, 4), (2, 16)]),
    "ptychography": (field_loops.Ptychography, [(0.01, 4)]),
    "PPO": (perceptron_loops.PPO, [(3e-4, 2), (3e-4, 4)]),
    "evolution strategy": (field_loops.EvolutionStrategy, [(0.01, 2), (0.01, 8)]),
    "physics-informed network": (perceptron_loops.PhysicsInformed, [(0.002, 2), (0.002, 4)]),
}
METHODS = {name: {"method": name} for name in ("quantized", "topk", "gossip")}
METHODS["overlap"] = {"method": "gossip", "overlap": True}
SEEDS = 200, 201, 202
DENSE = "dense"
CONTROL = "control"


class Optimizer:
    """Plain SGD, or Adam if there is an `epsilon`."""

    def __init__(self, params: Arrays, rate: float, epsilon: float | None) -> None:
        self.params = params
        self.rate = rate
        self.epsilon = epsilon
        self.moments = [np.zeros((2, *one.shape), one.dtype) for one in params]

    def update(self, gradients: Arrays, step: int, factor: float) -> None:
        """Take a step, counted from 1, at `factor` times the rate."""
        for param, gradient, moments in zip(self.params, gradients, self.moments, strict=True):
            direction = gradient
            if self.epsilon:
                moments[0] += 0.1 * (gradient - moments[0])
                moments[1] += 0.001 * (gradient**2 - moments[1])
                correction = math.sqrt(1 - 0.999**step) / (1 - 0.9**step)
                direction = correction * moments[0] / (np.sqrt(moments[1]) + self.epsilon)
            param[:] -= factor * self.rate * direction


def log_loss(comm: Communicator, loop: Loop, params: Arrays) -> float:
    """Return that of the ranks' mean; collective, and not counted as traffic."""
    mpi = comm.transport.mpi
    found = None
    if of_ranks := mpi.gather(params):
        arrays = zip(*of_ranks, strict=True)
        mean = [np.mean(one, axis=0, dtype=float).astype(np.float32) for one in arrays]
        found = float(np.log(loop.loss(mean)))
    return mpi.bcast(found)


def events_of(average: Averager) -> Result:
    """Return the steps in which gossip has first fallen back, begun again and ended its overlap."""
    gossip = average._method.gossip
    fallback = gossip.pause.start or gossip.fallback.step
    return {"fallback": fallback, "again": gossip.pause.stop, "ended": gossip.end_of_overlap.step}


@np.errstate(all="ignore")
def train(
    comm: Communicator, loop: Loop, rate: float, name: str, seed: int, *, decays: bool
) -> Result:
    """Return the logarithms of the losses, the bytes, and Top-k's later bits."""
    params = loop.start(np.random.default_rng(seed))
    rng = np.random.default_rng([seed, comm.rank + comm.size * (name == CONTROL)])
    average = Averager(comm, **METHODS.get(name, {}))
    gossips = name in ("gossip", "overlap")
    optimizer = Optimizer(params, rate, loop.epsilon)
    steps = loop.steps
    losses = [log_loss(comm, loop, params)]
    sent = [bytes_of_all(comm)]
    for step in range(1, steps + 1):
        gradients = [one.astype(np.float32) for one in loop.gradient(params, rng)]
        scheduled = decay(step, steps) if decays else 1
        mean = average.gradients(gradients, at=params) if gossips else average(gradients)
        optimizer.update(mean, step, scheduled)
        if gossips:
            average(params, out=params)
        loop.project(params)
        if step % PERIOD == 0:
            losses.append(log_loss(comm, loop, params))
        if step in (SETTLED, steps):
            sent.append(bytes_of_all(comm))
    found = {"losses": losses, "bytes": sent[-1] - sent[0]}
    if gossips:
        found["events"] = events_of(average)
    if steps > SETTLED:
        n = sum(one.size for one in params)
        found["bits"] = message_bits(sent[-1] - sent[1], steps - SETTLED, n, comm.size)
    return found


def curves_of(runs: list[Result]) -> Curves:
    """Return the losses of some runs."""
    return np.array([run["losses"] for run in runs])


def compare(comm: Communicator, loop: Loop, rate: float, seeds: list[int]) -> Result:
    """Return the scores and the bytes of the control and of each method, and Top-k's bits."""

    def trained(name: str, *, decays: bool = False) -> list[Result]:
        return [train(comm, loop, rate, name, seed, decays=decays) for seed in seeds]

    dense = curves_of(trained(DENSE))
    found: Result = {"optimizer": "Adam" if loop.epsilon else "SGD"}
    for name in CONTROL, *METHODS:
        runs = trained(name)
        found[name] = scores(dense, curves_of(runs))
        found[name]["bytes"] = np.mean([run["bytes"] for run in runs])
        if "events" in runs[0]:
            found[name]["events"] = [run["events"] for run in runs]
        if name == "topk" and loop.steps > SETTLED:
            found[name]["bits"] = np.mean([run["bits"] for run in runs])
    if is_off(found[CONTROL]):
        decayed = curves_of(trained(DENSE, decays=True))
        for name in CONTROL, *METHODS:
            found[name]["decaying"] = scores(decayed, curves_of(trained(name, decays=True)), dense)
    return found


def run_cases(folder: str, cases: list[Result], seeds: list[int]) -> list[Result]:
    """Run as one of the ranks."""
    from mpi4py import MPI

    logging.getLogger("paropt_hpc").setLevel(logging.ERROR)
    with Communicator(MPI.COMM_WORLD, node_size=1) as comm:
        where = Path(folder), comm.rank, comm.size
        return [compare(comm, LOOPS[one["loop"]][0](*where), one["rate"], seeds) for one in cases]


def main() -> None:
    """Train what is not stored yet."""
    parser = runs_parser(__doc__)
    parser.add_argument("--data", required=True, help="the folder of MNIST and the text")
    parser.add_argument("--loops", nargs="+", choices=list(LOOPS), default=list(LOOPS))
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    options = parser.parse_args()
    runs = Runs(options.json, again=options.again)
    wanted = [
        {"loop": name, "rate": rate, "nodes": nodes}
        for name in options.loops
        for rate, nodes in LOOPS[name][1]
    ]
    for nodes in sorted({case["nodes"] for case in wanted}):
        if cases := [case for case in wanted if case["nodes"] == nodes and not runs.find(case)]:
            given = {"folder": options.data, "cases": cases, "seeds": options.seeds}
            found = launch(run_cases, nodes, with_torch=False, **given)
            for case, result in zip(cases, found, strict=True):
                runs.get(case, nodes, result.copy)


if __name__ == "__main__":
    main()
