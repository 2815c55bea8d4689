"""Evaluation in a child process, so that a crash or a hang ends only that process."""

import multiprocessing as mp
import os
import signal
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.affinity import usable_cores
from paropt_hpc._util.subprocesses import within
from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.objectives.environment import without_launcher
from paropt_hpc.metaheuristics.objectives.evaluation_number import numbered, running_number
from paropt_hpc.metaheuristics.objectives.failure_log import Cause, trace_of
from paropt_hpc.metaheuristics.objectives.host_values import on_host

_START = 60.0  # seconds for the start of the process and the import of the function


class Isolated:
    """A function of one row that runs in a child process, which is killed at a time limit.

    For compiled code that may crash or hang, which the time limit of :class:`.Scalar` cannot
    interrupt. Successive calls use the same child, so that a call costs some tens of microseconds;
    after a crash or a timeout the next call starts a new one. Use it in place of the function:
    ``Scalar(Isolated(simulate, time_limit=60))``.

    Parameters
    ----------
    function : callable
        Importable in a new process: a function of a module, not a lambda or a local function.
    time_limit : float, optional
        Seconds for one call.

    Raises
    ------
    TimeoutError
        If a call took longer.
    RuntimeError
        If the function raised, or ended the child; with the exception, signal or exit status.
    """

    repeatable = False
    _child: Any = None
    _pipe: Connection | None = None

    def __init__(self, function: Callable[..., Any], time_limit: float | None = None) -> None:
        if time_limit is not None and not time_limit > 0:
            raise ConfigError(f"time_limit must be above 0 s, got {time_limit}")
        self.function = function
        self.time_limit = time_limit

    @property
    def seconds_allowed(self) -> float:
        """The time that an evaluation may take; 0 without a limit."""
        return self.time_limit or 0.0

    def __call__(self, row: NDArray[np.float64]) -> Any:
        """Evaluate a row in the child."""
        if self._pipe is None:
            self._start()
        assert self._pipe is not None
        try:
            self._pipe.send((row, running_number()))
            if not within(self.time_limit, self._pipe.poll):
                self.close()
                raise TimeoutError(f"took longer than {self.time_limit} s and was killed")
            good, value = self._pipe.recv()
        except (EOFError, ConnectionError):
            raise RuntimeError(self._exit_cause()) from None
        except BaseException:
            self.close()  # or the next call would get the answer to this one
            raise
        if not good:
            raise RuntimeError(value)
        return value

    def close(self) -> None:
        """Kill the child; the next call starts another one."""
        if self._child is not None:
            self._child.kill()
            self._child.join()
            self._child = self._pipe = None

    def __del__(self) -> None:
        self.close()

    def _start(self) -> None:
        context = mp.get_context("spawn")
        self._pipe, theirs = context.Pipe()
        self._child = context.Process(target=_serve, args=(theirs, self.function), daemon=True)
        before, cores = dict(os.environ), os.sched_getaffinity(0)
        try:
            os.sched_setaffinity(0, usable_cores())
            # With the launcher's variables MPI would take the child for a rank.
            os.environ.clear()
            os.environ.update(without_launcher(before))
            self._child.start()
        finally:
            os.sched_setaffinity(0, cores)
            os.environ.clear()
            os.environ.update(before)
        theirs.close()
        try:
            if not within(_START, self._pipe.poll):
                self.close()
                raise RuntimeError(f"the child process did not start within {_START} s")
            self._pipe.recv()
        except EOFError:
            raise RuntimeError(self._exit_cause()) from None

    def _exit_cause(self) -> str:
        self._child.join()
        code = self._child.exitcode
        self._child = self._pipe = None
        if code is not None and code < 0:
            return f"the evaluation's process was killed by {signal.Signals(-code).name}"
        return f"the evaluation's process ended with status {code}"


def _serve(pipe: Connection, function: Callable[..., Any]) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent handles Ctrl-C
    pipe.send(None)
    while True:
        try:
            row, number = pipe.recv()
        except EOFError:
            return
        try:
            with numbered(*number):
                answer = (True, on_host(function(row)))
        except Exception as error:
            answer = (False, Cause(f"{type(error).__name__}: {error}", trace_of(error)))
        pipe.send(answer)
