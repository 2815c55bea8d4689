"""Errors of one rank in a step of all, without a check that every call pays for."""

import traceback
from collections.abc import Callable, Sequence
from functools import wraps
from itertools import pairwise, zip_longest
from typing import Any, TypeVar, cast

from paropt_hpc.comm.communicator import Communicator
from paropt_hpc.comm.core.collective_base import GIVEN_UP, before_sending
from paropt_hpc.comm.core.native_endpoint import abandoned
from paropt_hpc.comm.core.polling import poll
from paropt_hpc.comm.core.tags import Tag
from paropt_hpc.errors import ConfigError, on_every_rank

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
    """Give up after an exception amid a step, if it leaves the ranks out of step.

    It does not if it refuses an argument, if it precedes the first message of the step, or if all
    ranks raise between the same two collectives.
    """
    if not isinstance(comm, Communicator) or type(error) in (TypeError, ValueError):
        return
    transport = comm.transport
    if transport.failed or not transport.may_be_out_of_step(error):
        return
    can_ask = transport.has_mpi and not (isinstance(error, GIVEN_UP) or _is_from_signal(error))
    if can_ask and _all_arrive(comm):
        vars(error)["_in_step"] = True
    else:
        transport.give_up(error)


def note_earlier_message(comm: Communicator, error: BaseException) -> None:
    """Judge an exception of `before_sending` anew, if the step has sent something after all."""
    if getattr(error, "_in_step", None) is before_sending:
        del vars(error)["_in_step"]
        note_interruption(comm, error)


def _is_from_signal(error: BaseException) -> bool:
    """Return whether a signal handler has raised, which it may do while messages are open.

    Python passes a handler the frame that it interrupts, and that precedes it in the traceback.
    """
    frames = (frame for frame, _ in traceback.walk_tb(error.__traceback__))
    return any(
        argument is interrupted
        for interrupted, handler in pairwise(frames)
        for value in handler.f_locals.values()
        for argument in (value if type(value) is tuple else [value])
    )


def refuse(comm: Communicator, error: Exception) -> None:
    """See to it that no rank waits for this one, which is about to raise `error`.

    Usually all ranks make the same mistake, and the communicator then stays usable. Otherwise it
    is given up, and the other ranks raise `RankFailed` with the text of the error.
    """
    transport = comm.transport
    if comm.size == 1 or transport.failed or transport.freed:
        return
    if transport.has_mpi and _all_arrive(comm):
        on_every_rank(error)
    else:
        comm.interrupt(str(error))


def agree(comm: Communicator, lines: list[str], duty: str, remedy: str = "") -> None:
    """Raise ConfigError on every rank unless all have these lines; collective."""
    first, *others = comm.gather_texts("\n".join(lines))
    for rank, other in enumerate(others, 1):
        if other != first and (pair := first_difference(first.splitlines(), other.splitlines())):
            text = f"all ranks must {duty}, got {pair[0]} on rank 0 and {pair[1]} on rank {rank}"
            raise on_every_rank(ConfigError(f"{text}; {remedy}" if remedy else text))


def first_difference(one: Sequence[str], other: Sequence[str]) -> tuple[str, str] | None:
    """Return the first lines in which two descriptions differ."""
    pairs = zip_longest(one, other, fillvalue="no further array")
    return next((pair for pair in pairs if pair[0] != pair[1]), None)


def _all_arrive(comm: Communicator) -> bool:
    """Run a dissemination barrier, whose messages no collective can mistake for its own."""
    mpi = comm.transport.mpi
    for power in range((comm.size - 1).bit_length()):
        sent = mpi.Isend(b"", (comm.rank + 2**power) % comm.size, Tag.REFUSAL)
        arrived = mpi.Irecv(bytearray(), (comm.rank - 2**power) % comm.size, Tag.REFUSAL)
        if not poll(sent.Test, _PATIENCE) or not poll(arrived.Test, _PATIENCE):
            arrived.Cancel()
            abandoned.extend((sent, arrived))
            return False
    return True
