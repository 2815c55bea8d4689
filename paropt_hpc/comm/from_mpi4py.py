"""Communicators of mpi4py in place of ours."""

import sys
from functools import cache
from typing import TYPE_CHECKING, Any, TypeAlias, cast

from paropt_hpc.comm.allreduce.ring_allreduce import check_communicator
from paropt_hpc.comm.communicator import Communicator

if TYPE_CHECKING:
    from mpi4py import MPI

    AnyCommunicator: TypeAlias = Communicator | MPI.Intracomm
else:
    AnyCommunicator = Communicator  # importing mpi4py would start MPI

# The last communicator of mpi4py and ours: asking MPI takes as long as a short collective.
_last: list[tuple[object, Any]] = [(object(), None)]


def as_communicator(comm: AnyCommunicator) -> Communicator:
    """Return `comm`, or the one `Communicator` that belongs to this communicator of mpi4py.

    The first call for one of mpi4py is collective. Ours is freed when the program frees its own.
    """
    theirs, ours = _last[0]
    if comm is theirs and not (ours.transport.freed or ours.transport.failed):
        return ours
    given: Any = comm
    mpi = sys.modules.get("mpi4py.MPI")
    if mpi is not None and isinstance(comm, mpi.Comm):
        check_communicator(given)
        ours = given.Get_attr(_key(mpi))
        if ours is None or ours.transport.freed or ours.transport.failed:
            given.Set_attr(_key(mpi), ours := Communicator(given))
        _last[0], given = (comm, ours), ours
    return cast("Communicator", given)


@cache
def _key(mpi: Any) -> int:
    def release(comm: Any, key: int, ours: Communicator) -> None:
        if comm not in (mpi.COMM_WORLD, mpi.COMM_SELF):  # these end with MPI itself
            ours.release()

    return int(mpi.Comm.Create_keyval(delete_fn=release))
