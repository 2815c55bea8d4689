"""Flags that reach all ranks without making one wait."""

from collections import deque
from collections.abc import Sequence
from importlib import import_module
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm import Communicator


class AsyncMaximum:
    """A sequence of non-blocking maxima of integers; collective.

    Every rank calls `send` equally often, and takes the results in order when they have arrived.
    Unlike `Communicator.iallreduce`, it needs no thread and never blocks.
    """

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        # The request, or None on a single rank; the send buffer, which MPI still reads; the result.
        self._pending: deque[tuple[Any, NDArray[Any], NDArray[Any]]] = deque()
        self.taken = 0
        self._max: Any = import_module("mpi4py.MPI").MAX if comm.size > 1 else None

    @property
    def pending(self) -> int:
        """Number of results that have not been taken yet."""
        return len(self._pending)

    def arrived(self) -> bool:
        """Return whether the oldest result has arrived."""
        request = self._pending[0][0]
        return request is None or bool(request.Test())

    def send(self, numbers: Sequence[int]) -> None:
        """Begin the reduction of the next numbers."""
        request, own, largest = None, np.array(numbers, np.int64), np.array(numbers, np.int64)
        if self._comm.size > 1:
            request = self._comm.transport.mpi.Iallreduce(own, largest, self._max)
        self._pending.append((request, own, largest))

    def take(self) -> list[int]:
        """Return the oldest result; call it only if `arrived`."""
        self.taken += 1
        return list(self._pending.popleft()[2].tolist())
