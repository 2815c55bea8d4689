"""Explains errors and stalls of a search to the caller of `minimize`, who has no settings.

The ranks call the function unequally often, so a collective in it finds no partner, and stalls.
"""

import logging
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import CollectiveTimeout, ParoptError
from paropt_hpc.metaheuristics.objectives.random_generators import held_by
from paropt_hpc.metaheuristics.scipy_api.user_function import UserFunction

ALONE = "all ranks share one search; for a search on each rank, pass comm=MPI.COMM_SELF"
IN_GROUPS = "if several ranks compute f together, pass their communicator as group"
_KEY = r"(?<![\w./'-])"  # not within a path or a quotation
_WORDS = (
    (
        r"needs measurements; add a table \[measured\.NAME\]",
        "is only for programs, in paropt optimize; remove it",
    ),
    (r"settings, data and installation$", rf"\g<0>; {ALONE}"),
    (r"with all of its data", rf"\g<0>, and call no collective, since {ALONE}; {IN_GROUPS}"),
    (r"resume it with --resume, or replace them .*", "or resume it with resume=True"),
    (r"--resume|run\.resume = true", "resume=True"),
    (r"in other threads use Isolated", "let workers be a number, or a map of processes"),
    (r"\[islands\] and budget\.generations do nothing; remove them", "remove maxiter"),
    (r", run\.parts and objective\.train need", " needs"),
    (r"\[space\]", "bounds"),
    (rf"{_KEY}space\.(\w+)", r"\1 in bounds"),
    (rf"{_KEY}objective\.repeats", "the repeats of the best points"),
    (rf"{_KEY}run\.dir\b", "folder"),
    (rf"{_KEY}budget\.generations\b", "maxiter"),
    (rf"{_KEY}(?:run|budget)\.(seed|earlier|encoding|resume|evaluations|target|seconds)\b", r"\1"),
    (rf"{_KEY}run\.(parallel|asynchronous|max_failures|decimal|verify)\b", r"\1"),
    (rf"{_KEY}objective\.(maximize|noisy|outputs|retries|time_limit)\b", r"\1"),
    (rf"{_KEY}objective\.function\b", "f"),
    (rf"{_KEY}objective\.constrained\b", "the use of constraints"),
    (rf"{_KEY}algorithm\.name\b", "method"),
    (rf"{_KEY}algorithm\.(\w+)", r"options['\1']"),
)

_log = logging.getLogger(__name__)
_REMEDY = f"f must call no collective, since {ALONE}; {IN_GROUPS}"
_OF_GROUPS = (
    "with group, a rank in this message stands for the group of that number; also, f must call no "
    "collective beyond its group"
)
_INTERVAL = 5.0  # seconds between two looks at the count of calls
_FIRST_CALL = 60.0  # seconds that are not unusual while no call has returned
_TIMES = 30  # multiple of the mean call that is unusual


@contextmanager
def as_arguments() -> Iterator[None]:
    """Let the package's errors name the arguments of `minimize`, and no other remedies."""
    try:
        yield
    except ParoptError as error:
        if error.args and isinstance(text := error.args[0], str):
            error.args = (in_arguments(text), *error.args[1:])
        raise


def in_arguments(text: str) -> str:
    """Return a message that names the arguments of `minimize` in place of settings."""
    for pattern, replacement in _WORDS:
        text = re.sub(pattern, replacement, text)
    return text


@contextmanager
def explaining_stalls(
    function: UserFunction, comm: Communicator, *, forks: bool, has_groups: bool
) -> Iterator[None]:
    """Name the remedy in a timeout, and before it in a warning unless the process `forks`."""
    ended = threading.Event()
    # One warning is enough, and the last rank gets a row of even the smallest generation.
    if (
        0 < comm.rank == comm.size - 1
        and not (forks or has_groups)
        and any(map(_is_of_mpi, held_by(function.sources)))
    ):
        threading.Thread(target=_warn_of_stall, args=(function, ended), daemon=True).start()
    try:
        yield
    except CollectiveTimeout as error:
        error.args = (f"{error}; {_OF_GROUPS}" if has_groups else f"{error}; also, {_REMEDY}",)
        raise
    finally:
        ended.set()


def _is_of_mpi(one: object) -> bool:
    module = one.__name__ if type(one) is ModuleType else type(one).__module__
    return module in ("mpi4py", "mpi4py.MPI", "torch.distributed") or type(one) is Communicator


def _warn_of_stall(function: UserFunction, ended: threading.Event) -> None:
    seen, waited = 0, 0.0
    while not ended.wait(_INTERVAL):
        calls = function.calls
        progress = calls + function.constraints.calls
        seen, waited = progress, waited + _INTERVAL if progress == seen else 0.0
        if waited > (_TIMES * function.seconds / calls if calls else _FIRST_CALL):
            _log.warning(
                "no call of f has returned on the last rank for %g s, and f can reach a "
                "communicator; if it is not just slow: %s", waited, _REMEDY,
            )  # fmt: skip
            return
