"""The strategies that combine the updates of each rank's own Adam, on 4 ranks.

    python benchmarks/slow_links/bench_unequal_shards.py --data FOLDER --json FILE

FOLDER has MNIST's two files t10k-*-ubyte.gz. Each strategy runs with and without the offsets of the
gradients, on unequal and on shuffled shards. `AsyncGossip` and `PeriodicSync` have no offsets, so
the loop adds them here. The rate falls to zero in the second half of a run.
"""

import sys
from collections.abc import Callable
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from harness.launching import launch
from harness.results import Result, Runs, runs_parser
from numpy.random import Generator, default_rng
from slow_links.field_loops import Arrays, Loop
from slow_links.loss_curves import decay
from slow_links.message_bits import bytes_of_all
from slow_links.perceptron_loops import SplitDigits

from paropt_hpc import train
from paropt_hpc.comm import Communicator, topology
from paropt_hpc.compress import TopK
from paropt_hpc.train.strategies.control_variates import GradientOffsets

RANKS, STEPS, SEEDS = 4, 640, (510, 511, 512)
SHARDS = "unequal", "shuffled"
RING = topology.ring(RANKS)
STRATEGIES: dict[str, Callable[[Communicator, Any], Any]] = {
    "AllReduce": train.AllReduce,
    "LocalSGD": train.LocalSGD,
    "PushSum": lambda *both: train.PushSum(*both, topology.one_peer_exponential(RANKS)),
    "ChocoGossip": lambda *both: train.ChocoGossip(*both, RING, TopK(0.1)),
    "AsyncGossip": lambda *both: train.AsyncGossip(*both, RING),
    "PeriodicSync": lambda _, adam: Periodic(adam),
}
_WITHOUT_OFFSETS = "AsyncGossip", "PeriodicSync"


class Digits(SplitDigits):
    """The loss is that on the training images, whose optimum is at stake."""

    rate = 2**-7

    def shuffle(self) -> None:
        """Deal the images at random."""
        self.own = np.array_split(default_rng(0).permutation(8000), self.nodes)[self.node]

    def loss(self, params: Arrays) -> float:
        """Return the cross-entropy."""
        logs, wanted, _ = self.errors(params, np.arange(8000))
        return float(-(logs * wanted).sum() / len(logs))


class LeastSquares(Loop):
    """One of four sources has other targets, and features that are four times as large."""

    rate = 0.02
    scales = np.float32([1, 1, 1, 4])

    def prepare(self) -> None:
        """Give this node one source."""
        self.truths = default_rng(0).normal(0, 0.3, (2, 16, 300)).astype(np.float32)
        self.sources = [self.node]

    def shuffle(self) -> None:
        """Draw from all sources."""
        self.sources = list(range(RANKS))

    def start(self, rng: Generator) -> Arrays:
        """Return zeros."""
        return [np.zeros((16, 300), np.float32)]

    def gradient(self, params: Arrays, rng: Generator) -> Arrays:
        """Return that of 32 new samples."""
        scales = self.scales[rng.choice(self.sources, 32), None]
        x = scales * rng.standard_normal((32, 16), np.float32)
        return [x.T @ (x @ params[0] - np.where(scales > 1, *(x @ self.truths[::-1]))) / 32]

    def loss(self, params: Arrays) -> float:
        """Return the expected squared error over all sources."""
        errors = np.square(params[0] - self.truths[[0, 0, 0, 1]]).mean(axis=(1, 2))
        return float(self.scales**2 @ errors)


PROBLEMS = {"least squares": LeastSquares, "digits": Digits}


class Periodic:
    """`PeriodicSync` with its defaults around PyTorch's Adam, with the calls of a strategy."""

    def __init__(self, schedule: train.Adam) -> None:
        self._schedule = schedule

    def start(self, params: np.ndarray) -> None:
        """Wrap the vector in a module."""
        import torch

        from paropt_hpc.torch import PeriodicSync

        model = torch.nn.ParameterList([torch.from_numpy(params)])
        self._param, self._adam = model[0], torch.optim.Adam(model.parameters())
        self._param.grad = torch.zeros(params.size)
        self.sync = PeriodicSync(model, self._adam)

    def step(self, params: np.ndarray, gradient: np.ndarray) -> None:
        """Update and exchange."""
        self._adam.param_groups[0]["lr"] = self._schedule.lr
        self._schedule.steps += 1
        self._param.grad.numpy()[:] = gradient
        self._adam.step()
        self.sync.step()

    def finish(self, params: np.ndarray) -> None:
        """Give all ranks the same parameters."""
        self.sync.synchronize()


def run(comm: Communicator, loop: Any, name: str, offsets: bool, seed: int) -> Result:
    """Return the final loss and the bytes of all ranks; collective."""
    first, rng = loop.start(default_rng(seed)), default_rng([seed, comm.rank])
    flat = np.concatenate([one.ravel() for one in first])
    parts = np.split(flat, np.cumsum([one.size for one in first[:-1]], dtype=int))
    params = [part.reshape(one.shape) for part, one in zip(parts, first, strict=True)]
    strategy = STRATEGIES[name](comm, train.Adam(lambda step: loop.rate * decay(step + 1, STEPS)))
    strategy._paropt_shards_may_differ = offsets
    strategy.start(flat)
    added = GradientOffsets(comm, flat) if offsets and name in _WITHOUT_OFFSETS else None
    before = bytes_of_all(comm)
    for _ in range(STEPS):
        gradient = np.concatenate([one.ravel() for one in loop.gradient(params, rng)], dtype="f4")
        if added:
            added.add_to(gradient)
        strategy.step(flat, gradient)
        if added:
            added.advance(1)
        if name == "AsyncGossip":  # as if each rank had a core
            comm.barrier()
    strategy.finish(flat)
    own = strategy.sync.bytes_sent if isinstance(strategy, Periodic) else 0
    sent = bytes_of_all(comm) - before + int(comm.gather_scalars(own).sum())
    return {"loss": loop.loss(params), "bytes": sent}


def run_all(folder: str, name: str, seeds: list[int]) -> Result:
    """Return the means over the seeds of a strategy's cases; as one of the ranks."""
    from mpi4py import MPI

    rows = []
    with Communicator(MPI.COMM_WORLD, node_size=1) as comm:
        for problem, shards in product(PROBLEMS, SHARDS):
            loop: Any = PROBLEMS[problem](Path(folder), comm.rank, RANKS)
            if shards == "shuffled":
                loop.shuffle()
            for offsets in [False] if name == "AllReduce" else [False, True]:
                runs = [run(comm, loop, name, offsets, seed) for seed in seeds]
                means = {key: float(np.mean([one[key] for one in runs])) for key in runs[0]}
                rows.append({"problem": problem, "shards": shards, "offsets": offsets} | means)
    return {"rows": rows}


def main() -> None:
    """Measure and print the strategies that are not stored yet."""
    parser = runs_parser(__doc__)
    parser.add_argument("--data", required=True, help="the folder of MNIST")
    parser.add_argument("--strategies", nargs="+", choices=STRATEGIES, default=list(STRATEGIES))
    parser.add_argument("--seeds", nargs="+", type=int, default=list(SEEDS))
    given = parser.parse_args()
    runs = Runs(given.json, again=given.again)
    for name in given.strategies:
        arguments = {"folder": given.data, "name": name, "seeds": given.seeds}
        measure = partial(launch, run_all, RANKS, with_torch=name == "PeriodicSync", **arguments)
        runs.get({"strategy": name, "seeds": given.seeds}, RANKS, measure)


if __name__ == "__main__":
    main()
