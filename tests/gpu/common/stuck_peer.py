"""One of two ranks; the GPU of rank 1 is stuck before a mean. See ../test_nccl_timeout.py."""

import json
import os
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).parent))

import cupy
from mpi4py import MPI
from sharing import RANK, pose_as_a_host
from spinning import spin

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ParoptError

pose_as_a_host()
os.environ["PAROPT_NCCL"] = "allreduce"
comm, array = Communicator(MPI.COMM_WORLD, node_size=1), cupy.full(100_000, RANK, "f4")
spin(0)
found = {"control": float(comm.allreduce(array, "mean").get()[-1]), "error": None}
MPI.COMM_WORLD.Barrier()
comm.timeout, stuck = 1, float(sys.argv[2])
found["stuck until"] = time.monotonic() + stuck
spin(stuck * RANK)
try:
    comm.allreduce(array, "mean")
except ParoptError as error:
    found["error"] = type(error).__name__
cupy.cuda.Device().synchronize()
found |= {"idle at": time.monotonic(), "later sum": float(cupy.ones(5).sum())}
Path(sys.argv[1], f"{RANK}.json").write_text(json.dumps(found))
