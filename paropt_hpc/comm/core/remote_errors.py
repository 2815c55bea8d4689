"""Tells the other ranks of an exception, and that a rank gives a communicator up.

If one rank raises and the others continue to the next collective, they wait there for ever. So the
ranks exchange their exceptions as numbers and texts, and then all raise.

Between the collectives of a step, an exception is harmless if nothing has been sent yet, or if all
ranks raise within two seconds. An exception in ``wait()`` leaves its request intact.
"""

from __future__ import annotations

import builtins
import hashlib
from contextlib import suppress
from typing import TYPE_CHECKING

import numpy as np

from paropt_hpc import errors
from paropt_hpc.comm.core.tags import Tag
from paropt_hpc.comm.gpu_context import in_gpu_context
from paropt_hpc.errors import RankFailed

if TYPE_CHECKING:
    from mpi4py import MPI


class Failures:
    """Sends and detects the failure messages on the private duplicate of one communicator."""

    def __init__(self, comm: MPI.Intracomm) -> None:
        self._comm = comm
        self._found = ""

    def send(self, reason: str) -> list[MPI.Request]:
        """Begin to notify all other ranks, unless one of them has failed before."""
        from mpi4py import MPI

        if self._found:
            return []
        text = np.frombuffer(reason.encode(errors="replace"), np.uint8)
        others = set(range(self._comm.Get_size())) - {self._comm.Get_rank()}
        requests = []
        for rank in others:
            with suppress(MPI.Exception):  # some libraries refuse a send to a dead rank
                requests.append(self._comm.Isend(text, rank, Tag.FAILURE))
        return requests

    def look(self) -> None:
        """Raise RankFailed if another rank has failed, now or before."""
        if not self._found:
            in_gpu_context(self._receive)
        if self._found:
            raise RankFailed(self._found)

    def _receive(self) -> None:
        from mpi4py import MPI

        status = MPI.Status()
        if message := self._comm.Improbe(MPI.ANY_SOURCE, Tag.FAILURE, status):
            text = np.empty(status.Get_count(), np.uint8)
            message.Recv(text)
            reason = text.tobytes().decode(errors="replace")
            self._found = f"rank {status.Get_source()} of this communicator has failed: {reason}"


def fingerprint(error: Exception | None) -> int:
    """Hash type and text of an exception to 62 bits; 0 for None."""
    if error is None:
        return 0
    text = f"{type(error).__qualname__}: {error}"
    digest = hashlib.blake2b(text.encode(errors="replace"), digest_size=8).digest()
    return int.from_bytes(digest, "little") >> 2 | 1


def describe(error: Exception, rank: int) -> tuple[str, str]:
    """Return the name of the type, and the text, of an exception for the other ranks.

    The type is the nearest base class that every rank has and that takes one text: an exception of
    this package or a builtin. If it differs from the original type, the text names the latter.
    """
    for cls in type(error).__mro__:
        if cls.__module__ in ("builtins", errors.__name__) and _takes_text(cls):
            lost = "" if cls is type(error) else f"{type(error).__name__}: "
            return cls.__name__, f"rank {rank}: {lost}{error}"
    raise AssertionError("Exception itself is a builtin that takes a text")


def differences(calls: list[str]) -> str | None:
    """Describe which ranks are in which call; None if all are in the same. `calls` is by rank."""
    if len(set(calls)) < 2:
        return None
    groups: dict[str, list[int]] = {}
    for rank, call in enumerate(calls):
        groups.setdefault(call, []).append(rank)
    listed = "; ".join(
        f"rank{'s' * (len(ranks) > 1)} {', '.join(map(str, ranks))}: {call}"
        for call, ranks in groups.items()
    )
    return f"the ranks are not in the same collective: {listed}; all must make the same calls"


def rebuild(kind: str, text: str) -> Exception:
    """Return the exception for a result of :func:`describe`."""
    cls: type[Exception] = getattr(errors, kind, None) or getattr(builtins, kind)
    return cls(text)


def _takes_text(cls: type) -> bool:
    try:
        cls("")
    except TypeError:  # for instance UnicodeDecodeError, which takes five arguments
        return False
    return True
