"""Warns of the first failure of each kind while a search runs, once for all ranks.

A bug in the objective looks like any other failure, and so could use up a whole allocation. Rank 0
warns as soon as one of its own evaluations fails. Another rank waits until all know the results of
the generation, and warns only if it had the first such failure. A sampler's results go to rank 0.
Each type of exception is a kind of its own, since an expected one must not hide a bug.
"""

import json
import logging
import os
import re
import traceback
from contextvars import ContextVar
from itertools import dropwhile
from pathlib import Path

from paropt_hpc.comm import Communicator

_log = logging.getLogger(__name__)
#: objectives that `minimize` finds by itself; more values are rather residuals that lack a sum
MAX_DETECTED = 5
#: types of exception that get a warning and a traceback
MAX_TYPES = 5
_TYPE = re.compile(r"(?:rank \d+ of the evaluation: )?((?:\w*Error: (?=\w+Error\b))?\w*)")
_TOO_MANY = (
    ", which ends a search that has no value yet; return one number, such as a sum of squares, or "
    f"set outputs for more than {MAX_DETECTED} objectives"
)
_MAX_TRACE = 6000  # characters
_PACKAGE = f"{Path(__file__).parents[2]}{os.sep}"


class Cause(str):
    """Why an evaluation has failed, in one line, with details that no table keeps."""

    #: the traceback of an exception
    trace: str
    #: how many real numbers were returned in place of the expected ones
    numbers: int

    def __new__(cls, text: str, trace: str = "", numbers: int = 0) -> "Cause":
        """Make the text with its attributes."""
        cause = super().__new__(cls, text)
        cause.trace = trace
        cause.numbers = numbers
        return cause


def details_of(cause: str) -> dict[str, str | int]:
    """Return the keyword arguments of `Cause` that a message must carry beside the text."""
    return vars(cause) if isinstance(cause, Cause) else {}


def type_of(cause: str) -> str:
    """Return the type of exception that a cause names, with that of a child process."""
    found = _TYPE.match(cause)
    return found[1] if found else ""


def trace_of(error: BaseException) -> str:
    """Return the traceback from the user's function on; empty if only this package took part."""
    if error.args and isinstance(error.args[0], Cause):  # from a child process
        return error.args[0].trace
    trace = traceback.TracebackException.from_exception(error)
    trace.stack[:] = dropwhile(lambda frame: frame.filename.startswith(_PACKAGE), trace.stack)
    return "".join(trace.format())[-_MAX_TRACE:].rstrip() if trace.stack else ""


#: a `Status`, and for an exception its type
Kind = tuple[int, str]


class FailureLog:
    """Follows the failures of a search on one rank; each has a `Kind` and a cause.

    `limit` has the name and the value of the setting that ends the search.
    """

    #: Whether the search will begin anew if the function returns another number of values. That
    #: is then no failure.
    detects_outputs = False
    #: the first such number that the function has returned; 0 if none
    outputs = 0
    #: whether the last value of an evaluation is its violation of the constraints
    is_constrained = False

    def __init__(self, limit: str, rank: int) -> None:
        self._course = f"; the search goes on, and ends after {limit} failures in a row"
        self._rank = rank
        self._process = os.getpid()
        self._causes: dict[Kind, str] = {}  # only the first of an objective has a traceback
        self._known: set[Kind] = set()
        self._shared: set[Kind] = set()
        self._warned: set[str] = set()

    def warn_once(self, topic: str, text: str) -> None:
        """Warn of what is no failure; only the first two ranks do, since one may just dispatch."""
        if self._rank < 2 and topic not in self._warned:
            self._warned.add(topic)
            _log.warning("%s", text)

    def note(self, kind: Kind, cause: str) -> None:
        """Take a failure of this rank, of which the others do not know yet."""
        if os.getpid() == self._process and self._is_new(kind) and not self._shows_outputs(cause):
            self._causes.setdefault(kind, cause)
            if self._rank == 0:
                self.settle(kind, cause)

    def share(self, comm: Communicator, failures: list[tuple[Kind, str]]) -> None:
        """Settle what only a rank's own causes tell: their kinds, and `outputs`; collective."""
        own = {kind: cause for kind, cause in failures[::-1] if not self._shows_outputs(cause)}
        counts = (getattr(cause, "numbers", 0) for _, cause in failures)
        news = next(filter(None, counts), 0), [kind for kind in own if kind not in self._shared]
        for rank, text in enumerate(comm.gather_texts(json.dumps(news))):
            outputs, kinds = json.loads(text)
            self.outputs = self.outputs or outputs
            for kind in map(tuple, kinds):
                self._shared.add(kind)
                self.settle(kind, own[kind] if rank == comm.rank else None)

    def settle(self, kind: Kind, cause: str | None) -> None:
        """Take a failure of which all ranks know; only the rank that should warn has the cause."""
        if not self._is_new(kind) or self._shows_outputs(cause):
            return
        self._known.add(kind)
        if cause is not None:
            cause = self._causes.get(kind, cause)
            is_too_many = self.detects_outputs and getattr(cause, "numbers", 0) > MAX_DETECTED
            course = _TOO_MANY if is_too_many else self._course
            origin = self._origin(getattr(cause, "trace", ""))
            _log.warning("an evaluation has failed (%s)%s%s", cause, course, origin)

    def _is_new(self, kind: Kind) -> bool:
        if kind in self._known:
            return False
        return sum(status == kind[0] for status, _ in self._known) < MAX_TYPES

    def _origin(self, trace: str) -> str:
        return trace and f"\n{trace}"

    def _shows_outputs(self, cause: str | None) -> bool:
        return self.detects_outputs and 0 < getattr(cause, "numbers", 0) <= MAX_DETECTED


class BriefFailureLog(FailureLog):
    """Names only the line that has raised, since the messages of a command have one line each."""

    def _origin(self, trace: str) -> str:
        places = re.findall(r'(?m)^  File (".*)$', trace)
        return f"; it was raised at {places[-1]}" if places else ""


#: that of the running search
FAILURE_LOG: ContextVar[FailureLog | None] = ContextVar("failure_log", default=None)
