"""A loop that saves often. Its first start ends only by a stop, and the second after 10 more steps.

    python -m mpi4py counting.py FOLDER [stall]

With ``stall``, the last rank stalls amid its file of the third checkpoint, for a loss of power.
"""

import os
import sys
import time

import numpy as np
from mpi4py import MPI

from paropt_hpc import Averager, Checkpointer

comm = MPI.COMM_WORLD


def stall(_):
    print("amid a save", flush=True)
    time.sleep(3600)


average = Averager(comm)
checkpointer = Checkpointer(sys.argv[1], average)
# The arrays differ between ranks, so that each rank writes its own.
start = np.zeros(10_000), np.full(10_000, float(comm.rank))
count, own = checkpointer.restore(start, redistribute={1: "reset"})
first = checkpointer.steps
while not first or checkpointer.steps < first + 10:
    count += average(np.ones(count.size))
    checkpointer.step((count, own))
    if checkpointer.steps == 30 and "stall" in sys.argv and 0 < comm.rank == comm.size - 1:
        os.fsync = stall
    if checkpointer.steps % 10 == 0:
        checkpointer.save()
    if checkpointer.steps == 10 and comm.rank == 0:
        print("counting", flush=True)
    time.sleep(0.3)
checkpointer.close()
if comm.rank == 0:
    print(f"{comm.size} rank(s) counted from {first} to {np.unique(count).item():.0f}")
