"""Notify the other ranks when a rank gives a communicator up."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

import numpy as np

from paropt_hpc.comm._gpu_context import in_gpu_context
from paropt_hpc.comm.core._tags import Tag
from paropt_hpc.errors import RankFailed

if TYPE_CHECKING:
    from mpi4py import MPI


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
        from mpi4py import MPI

        if self._found:
            return []
        text = np.frombuffer(reason.encode(errors="replace"), np.uint8)
        others = set(range(self._comm.Get_size())) - {self._comm.Get_rank()}
        requests = []
        for rank in others:
            with suppress(MPI.Exception):  # some libraries refuse a send to a dead rank
                requests.append(self._comm.Isend(text, rank, Tag.FAILURE))
        return requests

    def look(self) -> None:
        """Raise RankFailed if another rank has failed, now or before."""
        if not self._found:
            in_gpu_context(self._receive)
        if self._found:
            raise RankFailed(self._found)

    def _receive(self) -> None:
        from mpi4py import MPI

        status = MPI.Status()
        if message := self._comm.Improbe(MPI.ANY_SOURCE, Tag.FAILURE, status):
            text = np.empty(status.Get_count(), np.uint8)
            message.Recv(text)
            reason = text.tobytes().decode(errors="replace")
            self._found = f"rank {status.Get_source()} of this communicator has failed: {reason}"
