"""Loops that survive their own exceptions, mix by hand, stop at a signal, or call by the class."""

import re
import time
from contextlib import suppress

import numpy as np
from mpi4py import MPI

from paropt_hpc import minimize
from paropt_hpc.comm import Communicator, Request, Topology, topology
from paropt_hpc.compress import TopK
from paropt_hpc.errors import ConfigError, StoppedError
from paropt_hpc.exchange import Sparse
from paropt_hpc.metaheuristics import Permutation
from paropt_hpc.train import SGD, AllReduce, Config, Gossip, PushSum, Replica, Trainer

WORLD = MPI.COMM_WORLD
N = 5000


def goal(seed):
    return np.random.default_rng(seed).standard_normal(N, "f4")


def skip_a_step(seed, make, base, method):
    """Train with a subclass whose method raises on all ranks in one step."""
    step = None

    def raising(self, *arguments, **named):
        if step == seed:
            raise FloatingPointError("overflow")
        return getattr(base, method)(self, *arguments, **named)

    own = type("Own", (base,), {method: raising})
    replica = Replica(make(Communicator(WORLD, timeout=30), own), [w := np.zeros(N, "f4")])
    for step in range(60):
        try:
            replica.step([w - goal(seed)])
        except FloatingPointError:
            assert step == seed
    replica.finish()
    return np.abs(w - goal(seed)).mean()


def error_after_an_exception_of_the_compressor(seed):
    def make(comm, own):
        return AllReduce(comm, SGD(0.2), Sparse(comm, own(0.3)))

    return skip_a_step(seed, make, TopK, "compress")


def error_after_an_exception_of_the_topology(seed):
    def make(comm, own):
        edges = [(one, other) for one in range(3) for other in range(3) if one != other]
        return Gossip(comm, SGD(0.2), own("ring", 3, [edges]))

    return skip_a_step(seed, make, Topology, "neighbors")


def mix_by_hand(seed, kind):
    comm, ring = Communicator(WORLD, timeout=30), topology.ring(3)
    replica = Replica(kind(comm, None, ring), [w := np.zeros(N, "f4")])
    for step in range(30):
        if step < 29 - seed or comm.rank != seed % 3:
            w -= 0.5 * (w - goal(seed))
            replica.step()
        elif kind is Gossip:
            comm.neighbor_exchange(w, ring, step)
        else:  # the last entry is the weight
            w[:] = comm.neighbor_exchange(np.r_[w, np.float32(1)], replica.strategy.topology)[:-1]
    replica.finish()
    return np.abs(w - goal(seed)).mean()


def error_of_gossip_with_a_rank_without_batches(seed):
    return mix_by_hand(seed, Gossip)


def error_of_push_sum_with_a_rank_without_batches(seed):
    return mix_by_hand(seed, PushSum)


def error_in_steps_between_a_signal_and_the_end_of_slow_gossip(seed):
    def signal():
        time.sleep(0.3)  # stands for a large model
        return 15

    if seed:  # the steps are the same for all seeds, and take long
        return 0
    config = Config.model_validate({"train": {"batch": 16}, "strategy": {"name": "gossip"}})
    trainer = Trainer(config, Communicator(WORLD), signal=signal)
    with suppress(StoppedError):
        trainer.run()
    assert trainer.meter.steps <= 8, trainer.meter.steps
    return 0


def error_of_requests_that_are_mapped(seed):
    comm, arrived = Communicator(WORLD, timeout=30), np.zeros(N, "f4")
    requests = [
        comm.irecv(arrived, (comm.rank - 1) % 3),
        comm.isend(goal(seed), (comm.rank + 1) % 3),
    ]
    requests.append(comm.iallreduce(total := goal(seed)))
    assert [*map(Request.wait, requests)]
    assert all(map(Request.done, requests))
    return np.abs(total - 3 * arrived).max()


def is_not_refused(words, bounds, **options):
    try:
        minimize(sum, bounds, **options)
    except ConfigError as error:
        return re.search(words, str(error)) is None
    return True


def error_of_the_message_for_a_misspelled_method(seed):
    return is_not_refused("must be one of", [(0, 1)], method="cmeas", asynchronous=seed % 2 == 0)


def error_of_the_message_for_an_absurd_size(seed):
    return is_not_refused("GB of memory|at most [0-9,]+ variables", Permutation(10 ** (13 + seed)))
