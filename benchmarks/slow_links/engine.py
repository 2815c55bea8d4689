"""The small GPT under the strategies of ``paropt train``, which work on one flat array."""

import time
from collections.abc import Callable

import numpy as np
import torch
from slow_links.language_model import GPT, LENGTH, Text, loss_of_rank
from slow_links.methods import schedule
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from paropt_hpc.comm import Communicator, topology
from paropt_hpc.comm.emulated_link import sleep_until
from paropt_hpc.exchange import FewBits
from paropt_hpc.train.optimizers import AdamW, Optimizer
from paropt_hpc.train.step import LOSS_SYNC_INTERVAL
from paropt_hpc.train.strategies import Strategy
from paropt_hpc.train.strategies.allreduce import AllReduce
from paropt_hpc.train.strategies.async_gossip import AsyncGossip
from paropt_hpc.train.strategies.asynchronous import Asynchronous
from paropt_hpc.train.strategies.gossip import Gossip
from paropt_hpc.train.strategies.parameter_server import ParameterServer, default_bound

SERVER, ASYNCHRONOUS = "parameter server", "async-gossip"
GRAPHS = {
    "gossip on a ring": "ring",
    "gossip on a mesh": "torus",
    "gossip with one peer": "one-peer-exponential",
}
OVERLAPPED = ", 4 bits with overlap"  # after the name of a gossip

Gradient = Callable[[int, int], np.ndarray]  # of a batch and a part of it
Pace = Callable[[], float]  # the least seconds that the next gradient takes


def strategy_of(method: str, comm: Communicator, optimizer: Optimizer, steps: int) -> Strategy:
    """Return a strategy. The server is the last rank, and is the only one that cannot clip."""
    if method == "all-reduce":
        return AllReduce(comm, optimizer, clip_norm=1.0)
    if method == "4 bits":
        return AllReduce(comm, optimizer, FewBits(comm, 4), clip_norm=1.0)
    if method == SERVER:
        workers = comm.size - 1
        bound = default_bound(steps, workers, workers)
        return ParameterServer(comm, optimizer, bound, policy="wait", group=workers)
    kind = AsyncGossip if method == ASYNCHRONOUS else Gossip
    options = {"bits": 4, "overlap": True} if method.endswith(OVERLAPPED) else {}
    graph = topology.make(GRAPHS.get(method.removesuffix(OVERLAPPED), "exponential"), comm.size)
    gossip = kind(comm, optimizer, graph, **options)
    gossip.clip_norm = 1.0
    return gossip


def run(
    strategy: Strategy, params: np.ndarray, steps: int, gradient: Gradient, pace: Pace
) -> float:
    """Take the steps as the engine does, and return their seconds; collective."""
    comm = strategy.comm
    strategy.start(params)
    comm.barrier()
    comm.traffic.reset()
    began, workers = time.perf_counter(), getattr(strategy, "workers", comm.size)
    tasks = range(comm.rank, steps * workers, workers)
    if isinstance(strategy, Asynchronous):
        tasks = strategy.phase(params, range(steps * workers), last=True)
    for number, task in enumerate(tasks, 1):
        due, computed = time.perf_counter() + pace(), gradient(*divmod(task, workers))
        sleep_until(due)
        strategy.step(params, computed)
        if isinstance(strategy, Gossip) and number % LOSS_SYNC_INTERVAL == 0:
            comm.gather_scalars(0.0)
    strategy.finish(params)
    return time.perf_counter() - began


def train(
    comm: Communicator,
    text: Text,
    pace: Pace,
    method: str,
    lr: float,
    seed: int,
    steps: int,
    windows: int,
    **sizes: int,
) -> tuple[GPT, float]:
    """Return the trained model, and the seconds of its training; collective."""
    torch.manual_seed(seed)
    model, draws = GPT(text.symbols, **sizes), torch.Generator().manual_seed(seed)
    starts = torch.randint(len(text.train) - LENGTH, (steps, windows), generator=draws)
    flat = parameters_to_vector(model.parameters()).detach()
    vector_to_parameters(flat, model.parameters())  # as views

    def gradient(batch: int, part: int) -> np.ndarray:
        loss = loss_of_rank(model, text.train, starts[batch], part, comm.size - (method == SERVER))
        return parameters_to_vector(torch.autograd.grad(loss, list(model.parameters()))).numpy()

    optimizer = AdamW(lambda step: lr * schedule(step, steps), (0.9, 0.99), weight_decay=0.1)
    strategy = strategy_of(method, comm, optimizer, steps)
    return model, run(strategy, flat.numpy(), steps, gradient, pace)
