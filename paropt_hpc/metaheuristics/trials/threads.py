"""Several evaluations at a time on a rank, in threads that wait for programs or processes."""

from collections.abc import Sequence
from contextlib import suppress
from queue import Empty, SimpleQueue
from threading import Thread

import numpy as np

from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.comm.core.polling import poll
from paropt_hpc.comm.inbox import BatchInbox
from paropt_hpc.metaheuristics.samplers.sampler import Sampler
from paropt_hpc.metaheuristics.trials.messages import (
    BATCH,
    END,
    FROM_DISPATCHER,
    HEADER,
    TASK,
    Message,
    result_message,
    row_of,
)
from paropt_hpc.metaheuristics.trials.trial import TrialObjective, TrialRunner, longest_silence
from paropt_hpc.runs import StopRequest


class Threads:
    """The workers of this rank; any free thread takes the next task."""

    def __init__(self, objective: TrialObjective, sampler: Sampler, count: int) -> None:
        self.count = count
        self._tasks: SimpleQueue[Message] = SimpleQueue()
        self._results: SimpleQueue[bytes] = SimpleQueue()
        self._threads = [
            Thread(target=self._work, args=(objective, sampler), daemon=True) for _ in range(count)
        ]
        for thread in self._threads:
            thread.start()

    def post(self, message: Message) -> None:
        """Pass on a message of the dispatcher; each `END` ends one thread."""
        if message[0] in (TASK, END):
            self._tasks.put(message)

    def take(self, seconds: float = 0.0) -> list[bytes]:
        """Return the results that there are; wait up to this time for the first."""
        with suppress(Empty):
            first = self._results.get(timeout=seconds)
            return [first, *(self._results.get() for _ in range(self._results.qsize()))]
        return []

    def join(self) -> None:
        """Wait until all threads have ended."""
        for thread in self._threads:
            thread.join()

    def _work(self, objective: TrialObjective, sampler: Sampler) -> None:
        runner = TrialRunner(objective, sampler, SerialCommunicator())
        while (task := self._tasks.get())[0] == TASK:
            _, worker, number, _ = HEADER.unpack_from(task)
            self._results.put(result_message(worker, runner.run(number, row_of(task))))


class ThreadChannel:
    """The dispatcher's `Channel` to its own threads, and to so many of each other rank."""

    def __init__(self, own: Threads, inbox: BatchInbox | None, counts: Sequence[int]) -> None:
        self._own, self._inbox, self.size = own, inbox, len(counts)
        self.ranks: Sequence[int] = np.repeat(np.arange(len(counts)), counts).tolist()

    def post(self, workers: Sequence[int], messages: Sequence[bytes]) -> None:
        """Send a message to each of some workers."""
        ranks, others = [], []
        for worker, message in zip(workers, messages, strict=True):
            if rank := self.ranks[worker]:
                ranks.append(rank)
                others.append(message)
            else:
                self._own.post(message)
        if self._inbox is not None:
            self._inbox.post(ranks, others)

    def take(self, seconds: float) -> Sequence[Message]:
        """Return the messages that have arrived; wait up to this time for the first."""
        if (inbox := self._inbox) is None:
            return self._own.take(seconds)
        return poll(lambda: [*inbox.take(BATCH), *self._own.take()], seconds) or []


def relay(threads: Threads, inbox: BatchInbox, request: StopRequest, timeout: float) -> None:
    """Pass messages between rank 0 and the threads, with a timeout that rank 0 updates."""
    alive, running = threads.count, 0

    def receive() -> list[bytearray] | bool:
        nonlocal running
        if results := threads.take():
            inbox.post([0] * len(results), results)
            running -= len(results)
        return inbox.take() or not running

    while alive:
        if isinstance(found := poll(receive), list):
            (message,) = found
        else:
            message = inbox.wait(FROM_DISPATCHER, longest_silence(timeout))
        kind, worker, _, timeout = HEADER.unpack_from(message)
        if request.number and kind == TASK:
            inbox.post([0], [result_message(worker, request.number)])
        else:
            threads.post(message)
            alive, running = alive - (kind == END), running + (kind == TASK)
