"""A CNN learns MNIST by the README's Top-k, on two hosts of two ranks; needs root.

    sudo python benchmarks/training/bench_everyday_loop.py --data FOLDER

The loop has a loss scale that overflows at first, forked data loaders, validation on rank 0 and a
report. It fails unless Top-k ends within one point of the dense run's accuracy.
"""

import argparse
import sys
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

import torch
from harness.network_namespaces import SlowNetwork, check_rights
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset
from training.bench_two_hosts import VARIABLES

from paropt_hpc import Averager
from paropt_hpc.train.data.idx import read_idx

TOP_K = {"method": "topk"}
TRAINING, BATCH, EPOCHS = 8000, 16, 5  # the batch is that of a rank
RATE = 1e9  # bits per second


def cnn() -> nn.Module:
    """Return two convolutions, each with max pooling, and a perceptron."""
    layers: list[nn.Module] = [nn.Unflatten(1, (1, 28, 28))]
    for channels, filters in ((1, 8), (8, 16)):
        layers += [nn.Conv2d(channels, filters, 3, padding=1), nn.MaxPool2d(2), nn.ReLU()]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(784, 128), nn.ReLU(), nn.Linear(128, 10))


def mnist(folder: Path) -> tuple[TensorDataset, TensorDataset]:
    """Return the training part and the held-out part."""
    x, y = read_idx(folder / "t10k-images-idx3-ubyte.gz", folder / "t10k-labels-idx1-ubyte.gz")
    both = TensorDataset(torch.tensor((x - x.mean()) / x.std()).float(), torch.tensor(y).long())
    order = torch.randperm(len(y), generator=torch.Generator().manual_seed(0))
    return TensorDataset(*both[order[:TRAINING]]), TensorDataset(*both[order[TRAINING:]])


def train(comm: Any, folder: Path, seed: int, **options: Any) -> float:
    """Return the last accuracy on rank 0; collective."""
    torch.manual_seed(seed)
    model, average, (training, held_out) = cnn(), Averager(comm, **options), mnist(folder)
    sampler = DistributedSampler(training, comm.size, comm.rank, seed=seed)
    loader = DataLoader(
        training, BATCH, sampler=sampler, num_workers=1, multiprocessing_context="fork"
    )
    optimizer = torch.optim.SGD(model.parameters(), 0.03, momentum=0.9)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS)
    scaler, accuracy = torch.amp.GradScaler("cpu", init_scale=2**32), 0.0
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        for x, y in loader:
            optimizer.zero_grad()
            # Few CPUs compute fast in float16, so only the features pass through it. When their
            # gradient overflows, that of the head is huge but finite.
            scores = model[-1](model[:-1](x).half().float())
            scaler.scale(torch.nn.functional.cross_entropy(scores, y)).backward()
            average.gradients(model)
            scaler.step(optimizer)
            scaler.update()
        schedule.step()
        if comm.rank == 0:
            with torch.no_grad():
                x, y = held_out.tensors
                accuracy = (model(x).argmax(1) == y).float().mean().item()
            print(f"epoch {epoch}: accuracy {accuracy:.2%}, loss scale {scaler.get_scale():g}")
    report = average.report()
    if comm.rank == 0:
        print(report, flush=True)
    return accuracy


def main() -> None:
    """Start the ranks, or be one of them."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", type=Path, required=True, help="folder of MNIST's t10k-*.gz")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--as-rank", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.as_rank:
        check_rights()
        command = [sys.executable, __file__, *sys.argv[1:], "--as-rank"]
        with SlowNetwork(2, RATE) as network:
            network.mpiexec(Path(sys.prefix, "bin", "mpiexec"), 2, command, VARIABLES)
        return
    from mpi4py import MPI

    dense, top_k = (train(MPI.COMM_WORLD, options.data, options.seed, **one) for one in ({}, TOP_K))
    if MPI.COMM_WORLD.rank == 0:
        print(f"accuracy: dense {dense:.2%}, Top-k {top_k:.2%}")
        if dense < 0.95 or top_k < dense - 0.01:
            sys.exit("expected at least 95% from the dense run, and Top-k within one point of it")


if __name__ == "__main__":
    main()
