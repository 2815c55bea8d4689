"""A timeline of the steps of all ranks, to view in a browser; ``PAROPT_TRACE`` asks for it.

It has the format of Chrome's trace viewer (``chrome://tracing``, or ui.perfetto.dev): one row
for every rank, on the clock of rank 0.
"""

import atexit
import json
import logging
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.clock_offsets import clock_offsets
from paropt_hpc.errors import ConfigError
from paropt_hpc.runs import write_atomically

LIMIT = 200_000  # spans that a rank keeps, about 30 MB
Span = tuple[str, str, float, float]  # name, kind, begin, seconds

_spans: dict[str, list[Span]] = {}  # by file, for all Averagers of the process
_writers: dict[Path, int | None] = {}  # by file, the process that has yet to write it


class Timeline:
    """Keeps the spans of this rank in a list, for `save`."""

    def __init__(self, path: Path, comm: Communicator, spans: list[Span]) -> None:
        _check_folder(path, comm.rank)
        self._path, self._comm, self._spans, self._dropped = path, comm, spans, 0

    def _keep(self, name: str, kind: str, begun: float, seconds: float) -> None:
        if len(self._spans) < LIMIT:
            self._spans.append((name, kind, begun, seconds))
        else:
            self._dropped += 1

    def save(self) -> None:
        """Write the trace of all ranks, from rank 0; collective."""
        offsets = clock_offsets(self._comm)
        own = json.dumps([self._spans, self._dropped]).encode()
        to_first = [own] + [b""] * (self._comm.size - 1)
        gathered = self._comm.alltoall_bytes([np.frombuffer(one, np.uint8) for one in to_first])
        with self._comm.raise_on_all_ranks():
            if self._comm.rank == 0:
                ranks = [json.loads(text.tobytes()) for text in gathered]
                write_atomically(self._path, json.dumps(_trace(ranks, offsets.tolist())))


class Trace(Timeline):
    """Records all spans and all communication of this rank, for `write` to save.

    `spans` times the work other than communication. Rank 0 raises ConfigError for a bad `path`.
    """

    def __init__(self, path: Path, comm: Communicator, spans: Any) -> None:
        super().__init__(path, comm, [])
        spans.listener = lambda kind, *times: self._keep(kind, kind, *times)
        comm.listen(lambda name, *times: self._keep(name, "communicate", *times))

    def write(self) -> None:
        """Stop listening, and write the trace of all ranks; collective."""
        self._comm.listen(None)
        self.save()


def _check_folder(path: Path, rank: int) -> None:
    """Raise ConfigError before the run, not after it, if the trace cannot be written."""
    if rank > 0:
        return
    if not path.parent.is_dir():
        raise ConfigError(f"cannot write the trace {path}: there is no folder {path.parent}")
    if path.is_dir():
        raise ConfigError(f"cannot write the trace {path}: it is a folder; name a file")
    if path.exists() and not path.is_file():  # writing would replace it
        raise ConfigError(f"cannot write the trace {path}: it is a device or a pipe; name a file")
    if not os.access(path.parent, os.W_OK):
        raise ConfigError(f"cannot write the trace {path}: {path.parent} may not be written to")


def _trace(ranks: list[Any], offsets: list[float]) -> dict[str, Any]:
    """Return all spans as complete events, times in microseconds from the first one."""
    begins = [
        begin + offset
        for (spans, _), offset in zip(ranks, offsets, strict=True)
        for _, _, begin, _ in spans
    ]
    first = min(begins, default=0.0)
    events: list[dict[str, Any]] = []
    for rank, ((spans, dropped), offset) in enumerate(zip(ranks, offsets, strict=True)):
        label = f"rank {rank}" + (f" (the first {LIMIT} spans)" if dropped else "")
        about = {"pid": 0, "tid": rank}
        events.append(about | {"name": "thread_name", "ph": "M", "args": {"name": label}})
        for name, kind, begin, seconds in spans:
            times = {"ts": 1e6 * (begin + offset - first), "dur": 1e6 * seconds}
            events.append(about | {"name": name, "cat": kind, "ph": "X"} | times)
    return {"traceEvents": events, "displayTimeUnit": "ms"}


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
