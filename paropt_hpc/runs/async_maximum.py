"""Flags that reach all ranks without making one wait."""

from collections.abc import Sequence
from importlib import import_module
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.async_results import AsyncResults


class AsyncMaximum(AsyncResults):
    """A sequence of non-blocking maxima of integers; collective.

    Every rank calls `send` equally often, and takes the results in order when they have arrived.
    Unlike `Communicator.iallreduce`, it needs no thread and never blocks.
    """

    def __init__(self, comm: Communicator) -> None:
        super().__init__(comm)
        self._max: Any = import_module("mpi4py.MPI").MAX if comm.size > 1 else None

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
