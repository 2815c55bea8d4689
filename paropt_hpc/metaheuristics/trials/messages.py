"""The messages between the dispatcher and its workers, which are groups of ranks or threads.

Each begins with a `HEADER` of its kind, the worker's index, an integer and a real:

=======  =========  ==========  ==================  =====================
kind     sent by    integer     real                then
=======  =========  ==========  ==================  =====================
TASK     rank 0     number      timeout             the row, float64
ANSWER   rank 0     the answer  timeout
END      rank 0                 timeout
ALIVE    both                   timeout of rank 0
VALUES   a worker   number      seconds             the values, float64
RESULT   a worker   number      seconds             any result, as JSON
REPORT   a worker   step        value
PAUSED   a worker
SIGNAL   a worker   the signal
=======  =========  ==========  ==================  =====================
"""

import json
from collections.abc import Sequence
from struct import Struct, pack
from typing import Any, Protocol

import numpy as np

from paropt_hpc.comm.inbox import BatchInbox
from paropt_hpc.metaheuristics.history.record import Record
from paropt_hpc.metaheuristics.objectives.failure_log import Cause, details_of
from paropt_hpc.metaheuristics.space import Rows

HEADER = Struct("<iiqd")
TASK, ANSWER, END, ALIVE, VALUES, RESULT, REPORT, PAUSED, SIGNAL = range(9)
BATCH = 256  # messages that are handled together, at most
FROM_DISPATCHER = "from rank 0, which manages the evaluations"

#: its first byte is its kind
Message = bytes | bytearray


class Channel(Protocol):
    """Exchanges the dispatcher's messages with its workers."""

    #: the rank of each worker, ascending; the first one of a group
    ranks: Sequence[int]
    #: ranks in all
    size: int

    def post(self, workers: Sequence[int], messages: Sequence[bytes]) -> None:
        """Send a message to each of some workers."""
        ...

    def take(self, seconds: float) -> Sequence[Message]:
        """Return the messages that have arrived; wait up to this time for the first."""
        ...


class RankChannel:
    """The `Channel` to workers on other ranks."""

    def __init__(self, inbox: BatchInbox, ranks: Sequence[int]) -> None:
        self._inbox, self.ranks, self.size = inbox, ranks, inbox.size

    def post(self, workers: Sequence[int], messages: Sequence[bytes]) -> None:
        """Send a message to each of some workers."""
        self._inbox.post([*map(self.ranks.__getitem__, workers)], messages)

    def take(self, seconds: float) -> Sequence[Message]:
        """Return the messages that have arrived; wait up to this time for the first."""
        return self._inbox.take(BATCH, seconds)


def row_of(task: Message) -> Rows:
    """Return the row of a task."""
    return np.frombuffer(task, np.float64, -1, HEADER.size).copy()


def result_message(worker: int, result: Record | int) -> bytes:
    """Return the message of a record, or of the signal that has stopped its evaluation."""
    if isinstance(result, int):
        return HEADER.pack(SIGNAL, worker, result, 0.0)
    if result.status or result.reports or result.extras:
        text = json.dumps(fields_of(result))
        return HEADER.pack(RESULT, worker, result.number, result.seconds) + text.encode()
    header = HEADER.pack(VALUES, worker, result.number, result.seconds)
    return header + pack(f"<{len(result.values)}d", *result.values)


def fields_of(record: Record) -> dict[str, Any]:
    """Return the result in a record as values for JSON."""
    fields = {"values": record.values, "status": int(record.status), "cause": record.cause}
    fields |= {"seconds": record.seconds, "reports": record.reports, "extras": record.extras}
    return fields | {"details": details_of(record.cause)}


def record_of(number: int, row: Rows, fields: dict[str, Any]) -> Record:
    """Undo `fields_of`."""
    cause = fields.get("cause", "")
    if details := fields.get("details"):
        cause = Cause(cause, **details)
    return Record(
        number, row, fields["values"], fields["status"], cause, fields["seconds"],
        fields["reports"], extras=fields.get("extras"),
    )  # fmt: skip
