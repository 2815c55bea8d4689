"""The queue behind a sequence of non-blocking collectives."""

from collections import deque
from typing import Any

from numpy.typing import NDArray

from paropt_hpc.comm.communicator import Communicator


class AsyncResults:
    """Results of non-blocking collectives, which a subclass starts and takes in order."""

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        # The request, or None on a single rank; the send buffer, which MPI still reads; the result.
        self._pending: deque[tuple[Any, NDArray[Any], NDArray[Any]]] = deque()
        self.taken = 0

    @property
    def pending(self) -> int:
        """Number of results that have not been taken yet."""
        return len(self._pending)

    def arrived(self) -> bool:
        """Return whether the oldest result has arrived."""
        request = self._pending[0][0]
        return request is None or bool(request.Test())
