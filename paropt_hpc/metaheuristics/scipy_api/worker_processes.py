"""The processes that `minimize` forks to evaluate rows, and the explanation if they are stuck.

A fork copies the calling thread alone. A runtime that has started a pool of threads before, such as
JAX or GNU OpenMP, then hands its work to threads that do not exist.
"""

import logging
import multiprocessing as mp
import os
import secrets
import signal
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import BrokenExecutor, Future, ProcessPoolExecutor
from contextlib import suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any

from paropt_hpc._util.affinity import usable_cores
from paropt_hpc._util.system_files import of_process, read
from paropt_hpc.metaheuristics.objectives.evaluation import Results
from paropt_hpc.metaheuristics.objectives.random_generators import generators_of, reseed, state_of
from paropt_hpc.metaheuristics.space import Rows
from paropt_hpc.runs.worker_processes import WORKERS

_inherited: list[Callable[[Rows], Results]] = []

_log = logging.getLogger(__name__)
_PATIENCE = 10.0  # seconds
_TASKS = Path("/proc/self/task")
#: how the names of their threads begin; those of MPI and of allocators do no harm
_RUNTIMES = {"tf_": "JAX or TensorFlow", "polars": "Polars", "rayon": "Rayon", "grpc": "gRPC"}
_STUCK = (
    "no worker has returned a result in %g s, and %s had started threads, which a forked worker "
    "lacks; if f is not just slow, use mpiexec instead of workers, or pass as workers the map of a "
    "multiprocessing.get_context('spawn').Pool()"
)


def adopt(objective: Callable[[Rows], Results], users_data: Any, noisy: bool) -> None:
    """Prepare this process, which has inherited the state of every random generator."""
    # Numba ends a forked process by this signal; one that survives it computes wrong values.
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    os.sched_setaffinity(0, usable_cores())
    if not WORKERS.join():
        threading.Thread(target=_end_with_parent, daemon=True).start()
    generators = generators_of(users_data)
    if torch := sys.modules.get("torch"):
        torch.set_num_threads(1)  # it would wait forever for those of the parent
    for one in generators if noisy else ():
        _reseed(one)
    _inherited.append(objective if noisy else _Reseeding(objective, generators))


def evaluate(rows: Rows) -> Results:
    """Evaluate rows by the objective of `adopt`."""
    return _inherited[-1](rows)


class _Reseeding:
    """Reseeds the generators that the first evaluation advances.

    A function may copy or restore the others, to get the same numbers in every call. The first
    evaluation itself may draw data to keep, which must be equal in all workers.
    """

    def __init__(self, objective: Callable[[Rows], Results], generators: list[Any]) -> None:
        self._objective = objective
        self._states = [(one, state_of(one)) for one in generators]

    def __call__(self, rows: Rows) -> Results:
        results = self._objective(rows)
        while self._states:
            generator, state = self._states.pop()
            if state_of(generator) != state:
                _reseed(generator)
        return results


def _reseed(generator: Any) -> None:
    # No fixed seed could repeat a search: which worker gets a row depends on timing.
    reseed(generator, secrets.randbits(64))


def _end_with_parent() -> None:
    if parent := mp.parent_process():
        parent.join()
        os._exit(1)


class WatchedPool:
    """Evaluates rows in a pool that has not forked yet, and warns once if it seems stuck.

    `has_called` returns whether a result has taken a call of the user's function.
    """

    def __init__(
        self, pool: ProcessPoolExecutor, workers: int, has_called: Callable[[Results], bool]
    ) -> None:
        self._pool = pool
        self._workers = workers
        self._has_called = has_called
        self._threads = _native_threads()
        self._is_settled = threading.Lock()  # by a result or a warning; never released

    def __call__(
        self, rows: list[Rows], may_start: Callable[[], bool]
    ) -> Iterator[tuple[int, Results]]:
        """Yield the index and results of each row as it ends."""
        waiting = deque(enumerate(rows))
        running: dict[Future[Results], int] = {}
        ended: SimpleQueue[Future[Results]] = SimpleQueue()
        broken = None
        while True:
            try:
                # One row for each worker: what the pool has queued cannot be cancelled.
                while waiting and len(running) < self._workers and may_start():
                    index, row = waiting.popleft()
                    future = self._pool.submit(evaluate, row)
                    running[future] = index
                    future.add_done_callback(ended.put)
                if not running:
                    break
                future = self._await(ended)
                yield running.pop(future), future.result()
            except BrokenExecutor as error:  # other rows may have ended before
                broken = error
                waiting.clear()
        if broken is not None:
            raise broken

    def _await(self, ended: SimpleQueue[Future[Results]]) -> Future[Results]:
        if not self._threads or self._is_settled.locked():
            return ended.get()
        future = self._watch(ended)
        if not future.exception() and self._has_called(future.result()):
            self._is_settled.acquire(blocking=False)
        return future

    def _watch(self, ended: SimpleQueue[Future[Results]]) -> Future[Results]:
        """Return the next result; until then, look at the workers after each interval.

        Two looks in a row must agree, since a sound worker also waits for a lock now and then.
        """
        interval = _PATIENCE / 2
        waited = 0.0
        earlier = None
        while not self._is_settled.locked():
            with suppress(Empty):
                return ended.get(timeout=interval)
            waited += interval
            runtime = self._suspect()
            if runtime and earlier and self._is_settled.acquire(blocking=False):
                _log.warning(_STUCK, waited, runtime)
            earlier = runtime
        return ended.get()

    def _suspect(self) -> str | None:
        for prefix, runtime in _RUNTIMES.items():
            if any(name.startswith(prefix) for name in self._threads):
                return runtime
        # OpenMP's threads have no name, and neither have the harmless ones of BLAS and MPI.
        # Of the idle workers, one reads the queue, and the others wait for its lock.
        workers = [*self._pool._processes]
        has_idle = len(self._pool._pending_work_items) < len(workers)
        if sum(not _waits_for_thread(one) for one in workers) <= has_idle:
            return "a library such as OpenMP"
        return None


def _native_threads() -> list[str]:
    """Return the names of this process's threads that are not Python's."""
    pythons = {str(thread.native_id) for thread in threading.enumerate()}
    return [read(task / "comm") for task in _TASKS.glob("*") if task.name not in pythons]


def _waits_for_thread(process: int) -> bool:
    return "futex" in of_process(process, "wchan")
