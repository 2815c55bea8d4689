"""Several evaluations at a time on each of several ranks, as for the `workers` of `minimize`.

The manager numbers the threads of all ranks from 1. A message between two ranks begins with the
number of its thread on the rank that evaluates.
"""

import json
from collections.abc import Sequence

import numpy as np

from paropt_hpc.comm.core.polling import poll
from paropt_hpc.comm.inbox import Inbox, Received
from paropt_hpc.metaheuristics.trials.threads import Channel, Payload
from paropt_hpc.metaheuristics.trials.trial import longest_silence
from paropt_hpc.runs import StopRequest


class AllThreads:
    """The manager's channel to its own threads and to those of the other ranks."""

    def __init__(self, own: Channel, inbox: Inbox, counts: Sequence[int]) -> None:
        self._own, self._inbox = own, inbox
        #: rank and thread of each worker
        self.places = [(rank, i + 1) for rank, count in enumerate(counts) for i in range(count)]
        self._numbers = {place: number for number, place in enumerate(self.places, 1)}
        self.size = len(self.places) + 1

    def post(self, rank: int, payload: Payload) -> None:
        """Send a message to the worker of this number."""
        owner, thread = self.places[rank - 1]
        if owner == 0:
            self._own.post(thread, payload)
        else:
            self._inbox.post(owner, _addressed(thread, payload))

    def take(self, seconds: float = 0.0) -> Received | None:
        """Return the next answer; None if none arrives within this time."""
        return poll(self._next, seconds)

    def _next(self) -> Received | None:
        if (received := self._inbox.take()) is None:
            return self._own.take()
        thread, payload = _opened(received.payload)
        return Received(self._numbers[received.source, thread], payload)


def relay(threads: Channel, inbox: Inbox, request: StopRequest, limit: float) -> None:
    """Pass messages between rank 0 and the threads, with a timeout that rank 0 updates."""
    alive, running = threads.size - 1, 0

    def receive() -> Received | bool | None:
        nonlocal running
        while (answer := threads.take()) is not None:
            inbox.post(0, _addressed(*answer))
            running -= 1
        return inbox.take() or not running

    while alive:
        if not isinstance(received := poll(receive), Received):
            received = inbox.wait(
                "from rank 0, which manages the evaluations", longest_silence(limit)
            )
        thread, payload = _opened(received.payload)
        task = json.loads(payload.tobytes())
        limit = task.get("timeout", limit)
        if request.number and "number" in task:
            stop = json.dumps({"signal": request.number}).encode()
            inbox.post(0, _addressed(thread, np.frombuffer(stop, np.uint8)))
        else:
            threads.post(thread, payload)
            alive, running = alive - ("end" in task), running + ("number" in task)


def _addressed(thread: int, payload: Payload) -> Payload:
    return np.concatenate([np.array([thread], np.int32).view(np.uint8), payload])


def _opened(message: Payload) -> tuple[int, Payload]:
    return int(message[:4].view(np.int32)[0]), message[4:]
