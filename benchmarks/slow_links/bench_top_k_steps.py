"""The steps of Top-k at 1 % to the loss of dense SGD, by ranks and by nodes.

    python benchmarks/slow_links/bench_top_k_steps.py --data FOLDER --json FILE

FOLDER has MNIST's two files t10k-*-ubyte.gz. A perceptron learns 8,000 of these images by SGD with
momentum, and the others give the loss. The script starts 16 ranks, as 4 nodes of 4, which call an
`Averager`. Shorter dense runs, each with a whole schedule, turn a loss into steps.
"""

import itertools
import os
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from harness.launching import run_ranks
from harness.results import Result, options_parser, write

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.launcher import launched_size
from paropt_hpc.train import MLP, SGD, Averager
from paropt_hpc.train.data.idx import read_idx
from paropt_hpc.train.models import Batch

NODES, PER_NODE, BATCH, TRAINING = 4, 4, 256, 8000
METHODS = {
    "dense": {},
    "by ranks": {"density": 0.01, "hierarchical": False},
    "by nodes": {"density": 0.01, "hierarchical": True},
}


def mnist(folder: Path) -> tuple[Batch, Batch]:
    """Return the training part and the held-out part."""
    x, y = read_idx(folder / "t10k-images-idx3-ubyte.gz", folder / "t10k-labels-idx1-ubyte.gz")
    x = x.astype(np.float32) / 255
    samples, order = (
        Batch(x - x.mean(), y.astype(int)),
        np.random.default_rng(0).permutation(len(y)),
    )
    return samples.take(order[:TRAINING]), samples.take(order[TRAINING:])


def train(
    comm: Communicator, data: tuple[Batch, Batch], method: str, steps: int, lr: float, seed: int
) -> Result:
    """Return the held-out loss; the rate warms up for a tenth of the steps, then falls to 0."""
    (training, held_out), model = data, MLP(784, [64], 10)
    params, average = model.init(seed), Averager(comm, **METHODS[method])
    optimizer = SGD(lambda step: lr * min(10 * (step + 1) / steps, (1 - step / steps) / 0.9), 0.9)
    for rows in np.random.default_rng(seed).integers(TRAINING, size=(steps, BATCH)):
        _, gradient = model.loss_and_grad(params, training.take(rows[comm.rank :: comm.size]))
        optimizer.update(params, average(gradient, out=gradient))
    return {"loss": model.evaluate(params, held_out)[0] / len(held_out.y)}


def main() -> None:
    """Start the ranks, or train as one of them."""
    parser = options_parser(__doc__)
    parser.add_argument("--data", type=Path, required=True, help="the folder of MNIST")
    parser.add_argument("--steps", type=int, default=240)
    parser.add_argument("--rates", nargs="+", type=float, default=[0.05, 0.2])
    parser.add_argument("--seeds", type=int, default=3)
    options = parser.parse_args()
    if launched_size(os.environ)[0] == 1:
        run_ranks([sys.executable, "-m", "mpi4py", *sys.argv], NODES * PER_NODE)
        return
    from mpi4py import MPI

    data, runs = mnist(options.data), []
    ways = [(method, options.steps) for method in METHODS]
    ways += [("dense", options.steps * quarters // 4) for quarters in (2, 3)]
    with Communicator(MPI.COMM_WORLD, node_size=PER_NODE) as comm:
        for lr, seed, (method, steps) in itertools.product(
            options.rates, range(options.seeds), ways
        ):
            case = {"method": method, "steps": steps, "lr": lr, "seed": seed}
            runs.append(case | train(comm, data, **case))
            if comm.rank == 0:
                print(runs[-1], flush=True)
    if comm.rank == 0:
        write(options.json, {"rows": runs})


if __name__ == "__main__":
    main()
