"""Threads that evaluate trials on a single rank, for objectives that wait for programs."""

import json
from collections.abc import Callable
from contextlib import suppress
from queue import Empty, SimpleQueue
from threading import Thread
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.comm.inbox import Received
from paropt_hpc.errors import EvaluationError, on_every_rank
from paropt_hpc.metaheuristics.samplers.sampler import Sampler
from paropt_hpc.metaheuristics.trials.trial import CONTINUE, TrialObjective, try_out

__all__ = ["Channel", "run_in_threads"]

Payload = NDArray[np.uint8]


class Channel(Protocol):
    """Exchanges messages between the manager and its workers."""

    size: int

    def post(self, rank: int, payload: Payload) -> None:
        """Send a message."""
        ...

    def take(self, seconds: float = 0.0) -> Received | None:
        """Return the next message; None if none arrives within this time."""
        ...


def run_in_threads(
    manage: Callable[[Channel, list[int]], None],
    objective: TrialObjective,
    sampler: Sampler,
    threads: int,
) -> None:
    """Run `manage`, which gets a channel and the numbers of threads that evaluate its trials."""
    channel = _ThreadChannel(threads)

    def work(thread: int) -> None:
        while "end" not in (task := channel.task(thread)):
            if "number" in task:
                parts = objective, sampler, SerialCommunicator(), task
                channel.answer(thread, try_out(*parts, lambda *_: CONTINUE, lambda: 0))

    workers = [Thread(target=work, args=(i,), daemon=True) for i in range(1, threads + 1)]
    for worker in workers:
        worker.start()
    try:
        manage(channel, list(range(1, threads + 1)))
    except EvaluationError as error:
        raise on_every_rank(error) from None
    for worker in workers:
        worker.join()


class _ThreadChannel:
    """Replaces the manager's `Inbox` if the workers are threads instead of ranks."""

    def __init__(self, threads: int) -> None:
        self.size = threads + 1
        self._tasks: list[SimpleQueue[Payload]] = [SimpleQueue() for _ in range(self.size)]
        self._answers: SimpleQueue[Received] = SimpleQueue()

    def post(self, rank: int, payload: Payload) -> None:
        """Send a message to a thread."""
        self._tasks[rank].put(payload)

    def take(self, seconds: float = 0.0) -> Received | None:
        """Return the next answer; None if none arrives within this time."""
        with suppress(Empty):
            return self._answers.get(timeout=seconds)
        return None

    def task(self, thread: int) -> dict[str, Any]:
        """Wait for the next message to a thread."""
        message: dict[str, Any] = json.loads(self._tasks[thread].get().tobytes())
        return message

    def answer(self, thread: int, message: dict[str, Any]) -> None:
        """Send a message from a thread to the manager."""
        self._answers.put(Received(thread, np.frombuffer(json.dumps(message).encode(), np.uint8)))
