"""Requests: collectives and messages that run while the caller computes."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any


class Request:
    """An unfinished collective or message, as returned by :meth:`.Communicator.iallreduce`.

    Do not read or write its buffer before `wait`.

    Parameters
    ----------
    done, wait : callable, optional
        Test whether it is finished, and wait for it. None if it is already finished.
    """

    def __init__(
        self, done: Callable[[], bool] | None = None, wait: Callable[[], None] | None = None
    ) -> None:
        self._done = done
        self._wait = wait

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> None:
            raise AttributeError(f"a request has wait() and done(), but no attribute {name!r}")

    def done(self) -> bool:
        """Return whether `wait` would return at once; local."""
        return self._done is None or bool(self._done())

    def wait(self) -> None:
        """Wait until it is finished; further calls do nothing.

        Raises
        ------
        CollectiveMismatch, CollectiveTimeout, RuntimeError
            The operation has failed; every call raises the error. The buffer is undefined.
        """
        if self._wait is not None:
            self._wait()
            self._wait = None


class ReceiveRequest(Request):
    """The request of a receive; see :meth:`.Communicator.irecv`.

    Attributes
    ----------
    source : int or None
        The rank that has sent the message; None before it has arrived.
    """

    def __init__(self, message: Any, operation: str) -> None:
        super().__init__(message.Test, partial(message.wait, operation))
        self._message = message

    @property
    def source(self) -> int | None:
        """The rank that has sent the message; None before it has arrived."""
        return self._message.source
