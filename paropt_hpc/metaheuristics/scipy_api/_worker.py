"""A process that `minimize` has forked to evaluate rows."""

import multiprocessing as mp
import os
import secrets
import signal
import sys
import threading
from collections.abc import Callable
from typing import Any

from paropt_hpc._cores import usable_cores
from paropt_hpc.metaheuristics.checks.generators import generators_of, reseed, state_of
from paropt_hpc.metaheuristics.objectives.evaluation import Results
from paropt_hpc.metaheuristics.space import Rows
from paropt_hpc.runs._workers import WORKERS

_inherited: list[Callable[[Rows], Results]] = []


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
