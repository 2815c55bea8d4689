"""Ends `minimize` at once on SIGTERM if it has no run folder.

Without a folder, the results of the running evaluations could not be saved. So they are abandoned,
and all ranks raise `StoppedError`. If nobody catches it, the process ends by the signal, as it does
after an uncaught `KeyboardInterrupt`.
"""

import atexit
import multiprocessing as mp
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from paropt_hpc.errors import StoppedError
from paropt_hpc.metaheuristics.objectives import evaluation
from paropt_hpc.metaheuristics.space import Rows
from paropt_hpc.runs.signals import AT_SIGTERM, HEEDED, SIGNALS


class _Terminated(BaseException):
    """Not an `Exception`, so that `except Exception` in an objective lets it pass."""


class _Abandonable:
    """An objective that skips its rows from the moment of `abandon`."""

    def __init__(self, objective: evaluation.Objective) -> None:
        self._objective, self._is_running, self._is_abandoned = objective, False, False
        self.outputs, self.constrained = objective.outputs, objective.constrained
        self._main = threading.main_thread().ident
        self.repeatable = objective.repeatable

    def __getattr__(self, name: str) -> Any:
        return getattr(self._objective, name)

    def __call__(self, x: Rows) -> evaluation.Results:
        try:
            try:
                # A signal handler can interrupt only the main thread.
                self._is_running = threading.get_ident() == self._main
                if not self._is_abandoned:
                    return self._objective(x)
            finally:
                self._is_running = False
        except _Terminated:
            self._is_running = False
        return evaluation.without_values(self._objective, len(x))

    def abandon(self) -> None:
        """Interrupt the running call, from a signal handler."""
        self._is_abandoned = True
        if self._is_running:
            self._is_running = False
            raise _Terminated
        if kill := getattr(self._objective, "kill", None):
            kill()


@contextmanager
def ending_at_sigterm(objective: evaluation.Objective) -> Iterator[Any]:
    """Return the objective for a search that SIGTERM ends at once."""
    abandonable = _Abandonable(objective)
    with handling_sigterm(abandonable.abandon):
        yield abandonable


@contextmanager
def deferring_sigterm() -> Iterator[None]:
    """Let a block finish before SIGTERM abandons its evaluation, since other ranks take part."""
    received = []
    token = AT_SIGTERM.set(lambda: received.append(True))
    try:
        yield
    finally:
        AT_SIGTERM.reset(token)
    if received:
        AT_SIGTERM.get()()


@contextmanager
def handling_sigterm(abandon: Callable[[], None]) -> Iterator[None]:
    """Let a `StopRequest` call `abandon` at SIGTERM, and an uncaught stop end the process by it."""
    with ExitStack() as held:
        held.callback(AT_SIGTERM.reset, AT_SIGTERM.set(abandon))
        # The user's handler stays, and a worker of a pool would survive the error.
        if signal.getsignal(signal.SIGTERM) != signal.SIG_DFL or mp.parent_process():
            heeded = tuple(one for one in SIGNALS if one != signal.SIGTERM)
            held.callback(HEEDED.reset, HEEDED.set(heeded))
        try:
            yield
        except StoppedError as error:
            if error.signal == signal.SIGTERM:
                atexit.register(_end_if_uncaught, error)
            raise


def _end_if_uncaught(error: StoppedError) -> None:
    if getattr(sys, "last_value", None) is error:
        sys.stdout.flush()
        signal.raise_signal(signal.SIGTERM)
