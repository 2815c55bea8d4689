"""Errors of one rank in a step of all, without a check that every call pays for."""

from collections.abc import Callable
from functools import wraps
from typing import Any, TypeVar, cast

from paropt_hpc.comm.communicator import Communicator
from paropt_hpc.comm.core._tags import Tag
from paropt_hpc.comm.core.lanes import abandoned
from paropt_hpc.comm.core.polling import poll
from paropt_hpc.errors import on_every_rank

_PATIENCE = 2.0  # seconds
_F = TypeVar("_F", bound=Callable[..., Any])


def in_step(method: _F) -> _F:
    """Guard a method that makes several calls on ``self.comm``, as `Transport.guard` does."""

    @wraps(method)
    def call(self: Any, *arguments: Any, **named: Any) -> Any:
        try:
            return method(self, *arguments, **named)
        except BaseException as error:
            note_interruption(self.comm, error)
            raise

    return cast("_F", call)


def note_interruption(comm: Communicator, error: BaseException) -> None:
    """Give up after an exception amid a step, unless it refuses an argument."""
    if isinstance(comm, Communicator) and type(error) not in (TypeError, ValueError):
        comm._transport.note_error(error)


def refuse(comm: Communicator, error: Exception) -> None:
    """See to it that no rank waits for this one, which is about to raise `error`.

    Usually all ranks make the same mistake, and the communicator then stays usable. Otherwise it
    is given up, and the other ranks raise `RankFailed` with the text of the error.
    """
    transport = comm._transport
    if comm.size == 1 or transport.failed or transport.freed:
        return
    if transport.has_mpi and _all_arrive(comm):
        on_every_rank(error)
    else:
        comm.interrupt(str(error))


def _all_arrive(comm: Communicator) -> bool:
    """Run a dissemination barrier, whose messages no collective can mistake for its own."""
    mpi = comm._transport.mpi
    for power in range((comm.size - 1).bit_length()):
        sent = mpi.Isend(b"", (comm.rank + 2**power) % comm.size, Tag.REFUSAL)
        arrived = mpi.Irecv(bytearray(), (comm.rank - 2**power) % comm.size, Tag.REFUSAL)
        if not poll(sent.Test, _PATIENCE) or not poll(arrived.Test, _PATIENCE):
            arrived.Cancel()
            abandoned.extend((sent, arrived))
            return False
    return True
