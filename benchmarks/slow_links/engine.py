"""The small GPT under the strategies of ``paropt train``, which work on one flat array."""

import time
from collections.abc import Callable
from functools import partial

import numpy as np
from slow_links.flat_model import CLIP_NORM, FlatModel, adamw
from slow_links.language_model import GPT, Text
from slow_links.methods import WARMUP

from paropt_hpc.comm import Communicator, Request, topology
from paropt_hpc.comm.network.emulated_link import sleep_until
from paropt_hpc.exchange import FewBits
from paropt_hpc.train.optimizers import Optimizer
from paropt_hpc.train.step import LOSS_SYNC_INTERVAL
from paropt_hpc.train.strategies import Strategy
from paropt_hpc.train.strategies.allreduce import AllReduce
from paropt_hpc.train.strategies.asynchronous import Asynchronous
from paropt_hpc.train.strategies.gossip import Gossip
from paropt_hpc.train.strategies.parameter_server import ParameterServer, default_bound
from paropt_hpc.train.strategies.server_scheduler import DEFAULT_BOUND

SERVER = "parameter server"
SPECULATING = "speculating server"
SERVERS = SERVER, SPECULATING
GRAPHS = {
    "gossip on a ring": "ring",
    "gossip on a mesh": "torus",
    "gossip with one peer": "one-peer-exponential",
}
OVERLAPPED = ", 4 bits with overlap"  # after the name of a gossip

Gradient = Callable[[int, int], np.ndarray]  # of a batch and a part of it
Pace = Callable[[], float]  # the least seconds that the next gradient takes


def strategy_of(method: str, comm: Communicator, optimizer: Optimizer, steps: int) -> Strategy:
    """Return a strategy. A server is the last rank. All clip, but for the server that waits."""
    if method == "all-reduce":
        return AllReduce(comm, optimizer, clip_norm=1.0)
    if method == "4 bits":
        return AllReduce(comm, optimizer, FewBits(comm, 4), clip_norm=1.0)
    if method == SPECULATING:
        return ParameterServer(
            comm, optimizer, DEFAULT_BOUND, policy="speculate", clip_norm=CLIP_NORM
        )
    if method == SERVER:
        workers = comm.size - 1
        bound = default_bound(steps, workers, workers)
        return ParameterServer(comm, optimizer, bound, policy="wait", group=workers)
    gossip = Gossip(comm, optimizer, topology.make(GRAPHS[method], comm.size), plain=True)
    gossip.clip_norm = 1.0
    return gossip


def run(
    strategy: Strategy, params: np.ndarray, steps: int, gradient: Gradient, pace: Pace
) -> float:
    """Take the steps as the engine does, and return their seconds; collective."""
    comm, losses = strategy.comm, Request()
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
            losses.wait()
            losses = comm.iallreduce(np.zeros(LOSS_SYNC_INTERVAL))
    losses.wait()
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
    warmup: int = WARMUP,
    **sizes: int,
) -> tuple[GPT, float]:
    """Return the trained model, and the seconds of its training; collective."""
    model = FlatModel(text, seed, steps, windows, **sizes)
    gradient = partial(model.gradient, parts=comm.size - (method in SERVERS))
    strategy = strategy_of(method, comm, adamw(lr, steps, warmup), steps)
    return model.module, run(strategy, model.params, steps, gradient, pace)
