"""How ranks wait for each other while some of them wait for the file system."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import CollectiveTimeout

#: Seconds for which a file server may pause. Lustre takes up to 900 s to recover after a failover.
MAX_PAUSE = 1800.0
_CAUSE = "the ranks were waiting for the file system of"
_WAITING: ContextVar[Communicator | None] = ContextVar("waiting for files", default=None)


@contextmanager
def waiting_for_files(comm: Communicator, folder: object) -> Iterator[None]:
    """Let the collectives of a block outlast a pause of the folder's file system; collective.

    The ranks first synchronize under the usual timeout, so a rank that hangs in the user's code is
    noticed as early as ever. They also leave together, since the next collective has that timeout.
    If the folder is None, or within another such block, the block runs as it is.
    """
    if folder is None or _WAITING.get() is comm:
        yield
        return
    _synchronize(comm)
    outer = _WAITING.set(comm)
    try:
        with comm.patience(MAX_PAUSE):
            yield
            _synchronize(comm)
    except CollectiveTimeout as error:
        if _CAUSE not in str(error):
            error.args = (f"{error}; {_CAUSE} {folder}, so check its servers",)
        raise
    finally:
        _WAITING.reset(outer)


def _synchronize(comm: Communicator) -> None:
    # A barrier would match the script's own, at which the others may wait while one rank saves.
    with comm.raise_on_all_ranks():
        pass
