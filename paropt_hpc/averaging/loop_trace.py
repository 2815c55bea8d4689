"""``PAROPT_TRACE``: the timeline of a user's loop."""

import atexit
import logging
import os
import sys
from collections.abc import Callable
from pathlib import Path

from paropt_hpc.averaging.trace import Span, Timeline
from paropt_hpc.comm import Communicator

_spans: dict[str, list[Span]] = {}  # by file, for all Averagers of the process
_writers: dict[Path, int | None] = {}  # by file, the process that has yet to write it


@atexit.register
def _warn_of_unwritten() -> None:
    """Only warn: writing is collective, and at exit the other ranks may be gone."""
    for path, process in _writers.items():
        if process == os.getpid():
            logging.getLogger(__name__).warning(
                "paropt: PAROPT_TRACE is set, but %s was not written; call report() or finish() of "
                "the Averager on all ranks after the loop",
                path,
            )


class LoopTrace(Timeline):
    """Listens only during the calls of an `Averager`, and passes all on to the user's listener."""

    def __init__(self, path: str, comm: Communicator) -> None:
        path = str(Path(path).absolute())  # the loop may change its folder
        spans = _spans.setdefault(path, [])
        mpi = sys.modules.get("mpi4py.MPI")
        if mpi is not None and comm.size < mpi.COMM_WORLD.size:  # groups need files of their own
            path += f".{mpi.COMM_WORLD.rank}"
        super().__init__(Path(path), comm, spans)
        if comm.rank == 0:
            _writers.setdefault(self._path, os.getpid())

    def save(self) -> None:
        """Write the trace of all ranks, from rank 0; collective."""
        _writers[self._path] = None
        super().save()

    def begin(self) -> None:
        """Note that a call begins."""
        self._listener: Callable[[str, float, float], None] | None = self._comm.traffic.listener
        self._comm.listen(self._hear)

    def end(self, left: float, entered: float, now: float, *, is_step: bool) -> None:
        """Note that it has ended; the previous one has at `left`, unless that is 0."""
        self._comm.listen(self._listener)
        if is_step and left:
            self._keep("compute", "compute", left, entered - left)
        if is_step:
            self._keep("average", "average", entered, now - entered)

    def _hear(self, name: str, begun: float, seconds: float) -> None:
        self._keep(name, "communicate", begun, seconds)
        if self._listener is not None:
            self._listener(name, begun, seconds)
