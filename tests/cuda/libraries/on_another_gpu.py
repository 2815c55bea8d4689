"""Calls on arrays of a GPU that their thread has not selected; run by test_contexts.py."""

import gc
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import cupy
import numpy as np
import software_gpu
from mpi4py import MPI
from numba import cuda

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator, topology
from paropt_hpc.compress import TopK
from paropt_hpc.exchange import Dense, FewBits, Sparse
from paropt_hpc.kernels import device, message, quantize, reduce, topk
from paropt_hpc.train import SGD, AllReduce, ChocoGossip, Gossip, LocalSGD, PushSum

N, GPU = 5000, 1 + MPI.COMM_WORLD.rank
comm = Communicator(MPI.COMM_WORLD)
ring, kept = topology.ring(comm.size), []  # what is kept lives until the interpreter exits


def kernels(x, y):
    chosen = topk.select(x, 50, y)
    data = message.encode(chosen.indices, quantize.encode(chosen.values, "int8"), N)
    message.decode_add(device.as_host(data) if device.is_device(data) else data, y)
    reduce.add(x, y)
    nothing = topk.select(x, 0)
    message.decode(message.encode(nothing.indices, nothing.values, N))


def collectives(x, y):
    comm.broadcast(y)
    comm.allreduce(x, "mean")
    comm.neighbor_exchange(y, ring)


def averager(options, x, y):
    kept.append(average := Averager(comm, **options))
    results = average([x, y])
    average.load_state_dict(average.state_dict())
    average.finish(average(results), out=[x, y])
    average([x, y])  # with overlap, its messages are open at exit


def strategy(make, x, y):
    (made := make(comm, SGD(0.1, momentum=0.5))).start(x)
    made.step(x, y)
    made.load_state_dict(made.state_dict())
    made.metrics(x)
    made.finish(x)


METHODS = [{}, {"density": 0.01}, {"bits": 4}, {"topology": "ring", "bits": 4, "overlap": True}]
STRATEGIES = [
    lambda *both: Gossip(*both, ring, tracking=True),
    lambda *both: Gossip(*both, ring, mixing_momentum=0.5),
    lambda *both: PushSum(*both, ring),
    lambda *both: ChocoGossip(*both, ring, TopK(0.1)),
    lambda *both: LocalSGD(*both, period=1),
    lambda *both: AllReduce(*both, Dense(comm)),
    lambda *both: AllReduce(*both, FewBits(comm, 4)),
    lambda *both: AllReduce(*both, Sparse(comm, TopK(0.1))),
]


def check(call, to_device):
    host = np.random.default_rng(comm.rank).standard_normal((2, N), np.float32)
    x, y = map(to_device, host)
    with ThreadPoolExecutor(1) as thread:  # whose current GPU is 0
        thread.submit(call, x, y).result()
        thread.submit(gc.collect).result()
    assert software_gpu.contexts() == {GPU}, call
    call(*host)
    np.testing.assert_allclose(device.as_host(x), host[0], atol=1e-5)


cupy.cuda.Device(GPU).use()
for call in kernels, collectives, *(partial(averager, options) for options in METHODS):
    check(call, cupy.asarray)
    check(call, cuda.to_device)
check(lambda x, y: topk.select(x[:0], 0), cupy.asarray)
for make in STRATEGIES:
    check(partial(strategy, make), cupy.asarray)
