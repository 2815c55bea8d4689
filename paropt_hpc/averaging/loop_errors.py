"""Tells the other ranks when an exception ends a user's loop on this one."""

import atexit
import weakref

from paropt_hpc._util.exit_notices import uncaught
from paropt_hpc.comm import Communicator

#: The communicators of every `Averager` and `Replica`.
watched: "weakref.WeakSet[Communicator]" = weakref.WeakSet()


@atexit.register
def _report_failure() -> None:
    """End the other ranks if an exception ends this one; they would wait until their timeout."""
    if (error := uncaught()) is not None:
        for comm in watched:
            if not (comm.transport.failed or getattr(error, "on_every_rank", False)):
                comm.interrupt(f"{type(error).__name__}: {error}"[:1000])
