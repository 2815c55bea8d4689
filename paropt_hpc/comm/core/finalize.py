"""End MPI: abort all ranks after a failure, or finalise so that each has its own exit status."""

import contextlib
import os
import sys
import time
from pathlib import Path
from typing import Any

from paropt_hpc.comm.core.native_endpoint import drain

# Seconds for the launcher to read the output of the ranks, which it may lose after an abort.
_OUTPUT_DELAY = 0.2


def abort(status: int) -> None:
    """End all ranks at once, even those that wait in a collective, if MPI is running; local.

    Print the reason first.
    """
    mpi = _running()
    if mpi is not None:
        # Slurm kills all ranks at an abort, so `paropt run` would not learn the status.
        if record := os.environ.get("PAROPT_ABORT_RECORD"):
            with contextlib.suppress(OSError):
                Path(record).symlink_to(str(status))
        time.sleep(_OUTPUT_DELAY)
        mpi.COMM_WORLD.Abort(status)


def finish() -> bool:
    """Finalise MPI, if it is running, so that each rank can exit with its own status; collective.

    Without it, ``python -m mpi4py`` calls ``MPI_Abort`` for a status other than 0. That kills ranks
    that end a little later, and the launcher reports the kill. Returns whether MPI was running.
    """
    mpi = _running()
    if mpi is not None:
        drain()
        mpi.Finalize()
    return mpi is not None


def _running() -> Any:
    """Return mpi4py's module while MPI is running, or None."""
    mpi = sys.modules.get("mpi4py.MPI")
    return mpi if mpi is not None and mpi.Is_initialized() and not mpi.Is_finalized() else None
