"""A PyTorch loop on sorted shards with one straggler: the parameter server beside all-reduce.

    python benchmarks/slow_links/bench_server_loop.py --json FILE

This is the training of examples/torch_server.py, on other seeds. Both methods get the same batches.
Workers sleep for each gradient, so that eight ranks can share a few cores.
"""

import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import torch
from harness.launching import launch
from harness.results import Result, options_parser, write
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split
from torch import nn

from paropt_hpc.comm import Communicator, world
from paropt_hpc.train import AllReduce, ParameterServer, Replica

WORKERS, SLOWDOWN = 7, 4


def train(comm: Communicator, seed: int, steps: int, sleep_s: float) -> Result:
    """Train with a server if there is a rank for it, and otherwise with all-reduce."""
    torch.manual_seed(seed)
    pixels, labels = map(torch.tensor, load_digits(return_X_y=True))
    x, x_test, y, y_test = train_test_split(pixels.float() / 16, labels, random_state=seed)
    shards = [
        one[torch.randint(len(one), (steps, 16))] for one in y.argsort().tensor_split(WORKERS)
    ]
    model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    decay = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
    if served := comm.size > WORKERS:
        server = ParameterServer(comm, optimizer, policy="speculate", scheduler=decay)
        replica = Replica(server, model)
        batches = replica.batches(torch.hstack(shards))
    else:
        replica, batches = Replica(AllReduce(comm), model), shards[comm.rank]
    comm.barrier()
    begun = time.perf_counter()
    for batch in batches:
        time.sleep(sleep_s * (SLOWDOWN if comm.rank == 0 else 1))
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x[batch]), y[batch]).backward()
        replica.step()
        if not served:
            optimizer.step()
            decay.step()
    seconds = comm.gather_scalars(time.perf_counter() - begun).max()
    accuracy = (model(x_test).argmax(1) == y_test).float().mean().item()
    return {"seed": seed, "seconds": seconds, "accuracy": accuracy}


def train_seeds(seeds: list[int], steps: int, sleep_s: float) -> list[Result]:
    """Return the run of each seed."""
    with world() as comm:
        return [train(comm, seed, steps, sleep_s) for seed in seeds]


def main() -> None:
    """Time both methods."""
    parser = options_parser(__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--steps", type=int, default=800)
    parser.add_argument("--sleep", type=float, default=0.01, help="seconds for each gradient")
    options = parser.parse_args()
    settings, runs = {"steps": options.steps, "sleep_s": options.sleep}, {}
    for method, ranks in ("allreduce", WORKERS), ("server", WORKERS + 1):
        runs[method] = launch(train_seeds, ranks, with_torch=False, seeds=options.seeds, **settings)
        print(method, runs[method], flush=True)
    write(options.json, settings | runs, [WORKERS, WORKERS + 1])


if __name__ == "__main__":
    main()
