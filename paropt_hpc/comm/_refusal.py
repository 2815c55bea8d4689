"""Refuse the arguments of a collective on one rank, without a check that every call pays for."""

from paropt_hpc.comm.communicator import Communicator
from paropt_hpc.comm.core.lanes import abandoned
from paropt_hpc.comm.core.polling import poll
from paropt_hpc.errors import on_every_rank

_TAG = 7307
_PATIENCE = 2.0  # seconds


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
        sent = mpi.Isend(b"", (comm.rank + 2**power) % comm.size, _TAG)
        arrived = mpi.Irecv(bytearray(), (comm.rank - 2**power) % comm.size, _TAG)
        if not poll(sent.Test, _PATIENCE) or not poll(arrived.Test, _PATIENCE):
            arrived.Cancel()
            abandoned.extend((sent, arrived))
            return False
    return True
