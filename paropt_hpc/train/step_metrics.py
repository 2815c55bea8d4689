"""Time, traffic and loss of the training steps; evaluation and checkpoints are left out."""

import math
import time
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from paropt_hpc.averaging.report.diagnosis import Straggler, find_straggler
from paropt_hpc.comm import Communicator
from paropt_hpc.train.step import Spans

KINDS = ("compute", "compress", "communicate", "wait", "update")

# Called on rank 0 after every step with (steps done, steps in total, last known loss).
Observer = Callable[[int, int, float], None]


class Meter:
    """Time, traffic and losses of the steps of a run so far, on this rank.

    `wall_s` are the seconds between `start` and `stop`, `comm_s` their part in communication, and
    `wait_s` the part of that spent waiting for another rank. `losses` are those of the current
    epoch, as far as ranks have exchanged them. `straggler` is the result of the last `gather`.
    """

    def __init__(
        self, comm: Communicator, spans: Spans, total: int, observer: Observer | None
    ) -> None:
        self.steps = 0
        self._connected = False  # the first step makes connections
        self.wall_s = 0.0
        self.comm_s = 0.0
        self.wait_s = 0.0
        self.bytes_sent = 0
        self.losses: list[float] = []
        self.straggler: Straggler | None = None
        self._earlier = 0.0, 0.0  # wall_s and comm_s before this process
        self._comm = comm
        self._spans = spans
        self._total = total
        self._observer = observer if comm.rank == 0 else None

    def start(self) -> None:
        """Start to measure."""
        traffic = self._comm.traffic
        self._before = time.perf_counter(), traffic.seconds, traffic.waiting, traffic.bytes_sent

    def stop(self) -> None:
        """Add time and traffic since `start`."""
        started, seconds, waiting, sent = self._before
        self.wall_s += time.perf_counter() - started
        self.comm_s += self._comm.traffic.seconds - seconds
        self.wait_s += self._comm.traffic.waiting - waiting
        self.bytes_sent += self._comm.traffic.bytes_sent - sent

    def average_bytes(self) -> None:
        """Make `bytes_sent` the mean of all ranks if some send for their node; collective."""
        if 1 < self._comm.shape.nodes < self._comm.size:
            self._comm.allreduce(total := np.array([self.bytes_sent], np.int64))
            self.bytes_sent = int(total[0]) // self._comm.size

    def dense_bytes(self, nbytes: int) -> int:
        """Return `bytes_sent` for as many all-reduces of a long gradient of this size."""
        shape = self._comm.shape
        senders = shape.nodes if shape.nodes > 1 and shape.shares_memory else shape.ranks
        return self.steps * (2 * (senders - 1) * nbytes // shape.ranks)

    def tick(self, losses: Sequence[float], steps: int | None = None) -> None:
        """Count a step and add the losses that were exchanged in it.

        `steps` is the new total; by default one more.
        """
        self.steps = self.steps + 1 if steps is None else steps
        self.losses.extend(losses)
        self._comm.traffic.end_step(counted=self._connected)
        self._connected = True
        if self._observer is not None:
            self._observer(self.steps, self._total, self.losses[-1] if self.losses else math.nan)

    def gather(self) -> dict[str, float]:
        """Return the seconds of every kind of work, the mean over all ranks; collective.

        ``other`` is the rest, such as drawing samples. Unlike the counters in a checkpoint, these
        start at 0 in every process.
        """
        own = dict(self._spans.seconds)
        wall, communication = self.wall_s - self._earlier[0], self.comm_s - self._earlier[1]
        own["wait"] = self.wait_s
        own["communicate"] = communication - self.wait_s
        if not self._spans.calls["compute"]:  # a server updates inside its "serve" operation
            own["communicate"] = max(0.0, own["communicate"] - own.get("update", 0.0))
        values = [own.get(kind, 0.0) for kind in KINDS]
        rows = self._comm.gather_vectors(
            [*values, max(0.0, wall - sum(values)), self._spans.calls["compute"]]
        )
        compute = rows[:, KINDS.index("compute")]
        self.straggler = find_straggler(compute.tolist(), rows[:, -1].astype(int).tolist())
        return dict(zip((*KINDS, "other"), np.mean(rows[:, :-1], axis=0).tolist(), strict=True))

    def state(self) -> dict[str, Any]:
        """Return the counters, for a checkpoint."""
        names = ("steps", "wall_s", "comm_s", "bytes_sent")
        return {name: getattr(self, name) for name in names} | {"losses": list(self.losses)}

    def load_state(self, state: dict[str, Any]) -> None:
        """Restore saved counters."""
        for name, value in state.items():
            setattr(self, name, value)
        self._earlier = self.wall_s, self.comm_s
