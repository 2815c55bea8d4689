"""Python objects between ranks, for what is sent once in an epoch."""

import pickle
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator


def broadcast_object(comm: Communicator, value: Any, root: int) -> Any:
    """Return the value of one rank on all; collective."""
    if comm.size == 1:
        return value
    with comm.raise_on_all_ranks():
        data = bytearray(pickle.dumps(value) if comm.rank == root else b"")
    comm.broadcast(length := np.array([len(data)]), root=root)
    data = data or bytearray(int(length[0]))
    comm.broadcast(np.frombuffer(data, np.uint8), root=root)
    return value if comm.rank == root else pickle.loads(data)
