"""Prints the largest counts of any rank for Top-k by NCCL; arguments: entries, warm-up, steps."""

import json
import os
import sys

import cupy
import numpy as np
import software_gpu
from mpi4py import MPI

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator

n, warmup_steps, *steps = map(int, sys.argv[1:])
world, node_size = MPI.COMM_WORLD, int(os.environ["EMULATED_RANKS_PER_NODE"])
os.environ["PAROPT_NCCL"] = "1"
cupy.cuda.Device(world.rank % node_size).use()
random, peak = np.random.default_rng(world.rank), 0
moved = cupy.split(vector := cupy.empty(n, "f4"), [1001])
with Communicator(world, node_size=node_size) as comm:
    here, there = (Averager(comm, method="topk", warmup_steps=warmup_steps) for _ in range(2))
    for step in steps:
        for one in (here, there) if here._engine.started else ():
            one._method.mean.sender.steps = step
        vector.set(gradient := random.standard_normal(n, np.float32))
        with software_gpu.counted() as counts:
            there(moved, out=moved)
        assert vector.get().tobytes() == np.concatenate(here(np.split(gradient, [1001]))).tobytes()
        peak = max(peak, counts.peak_bytes / vector.nbytes - 1)
    found = vars(counts) | {"peak": peak, "kept": software_gpu.allocated() / vector.nbytes - 1}
    found = {name: world.allreduce(value, MPI.MAX) for name, value in found.items()}
if world.rank == 0:
    sys.stdout.write(json.dumps(found))
