"""Notify the other ranks when a rank gives a communicator up."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from paropt_hpc.errors import RankFailed

if TYPE_CHECKING:
    from mpi4py import MPI

__all__ = ["Failures"]

_TAG = 7306


class Failures:
    """Sends and detects the failure messages of one communicator.

    Parameters
    ----------
    comm : mpi4py.MPI.Intracomm
        The private duplicate.
    """

    def __init__(self, comm: MPI.Intracomm) -> None:
        self._comm = comm
        self._found = ""

    def send(self, reason: str) -> list[MPI.Request]:
        """Begin to notify all other ranks, unless one of them has failed before."""
        if self._found:
            return []
        text = np.frombuffer(reason.encode(), np.uint8)
        others = set(range(self._comm.Get_size())) - {self._comm.Get_rank()}
        return [self._comm.Isend(text, rank, _TAG) for rank in others]

    def look(self) -> None:
        """Raise RankFailed if another rank has failed, now or before."""
        from mpi4py import MPI

        status = MPI.Status()
        if not self._found and self._comm.Iprobe(MPI.ANY_SOURCE, _TAG, status):
            text = np.empty(status.Get_count(), np.uint8)
            self._comm.Recv(text, status.Get_source(), _TAG)
            reason = text.tobytes().decode(errors="replace")
            self._found = f"rank {status.Get_source()} of this communicator has failed: {reason}"
        if self._found:
            raise RankFailed(self._found)
