"""The end of a stopped run: its status, where it is saved, and how to resume it."""

import atexit
import os
import shlex
import signal
import sys
from pathlib import Path
from typing import NoReturn

from paropt_hpc._util.launcher_env import least_size
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import StoppedError, on_every_rank


def how_to_resume() -> str:
    """Return how to resume this run, as text for a message.

    That is the command that has started it, with ``--resume``. A batch job of ``paropt submit``
    starts itself again.
    """
    if os.environ.get("PAROPT_REQUEUES"):
        return "the job starts itself again"
    program = Path(sys.argv[0])
    if program.name != "paropt" and program.parent.name != "paropt_hpc":
        return "to resume, start the same program with run.resume = true"
    given = [argument for argument in sys.argv[1:] if argument != "--resume"]
    size, variable = least_size(os.environ)
    launcher = "srun" if variable.startswith("SLURM") else "mpiexec"
    ranks = [launcher, "-n", str(size)] if size > 1 else []
    return f"to resume: {shlex.join([*ranks, 'paropt', *given, '--resume'])}"


def stopped(number: int, where: str, checkpoints: Path | None) -> StoppedError:
    """Return the error that every rank must raise to end a run after the signal with this number.

    `where` tells how far the run has come, such as ``at step 71``.
    """
    by = "Ctrl-C" if number == signal.SIGINT else signal.Signals(number).name
    place = "there is no checkpoint"
    if checkpoints is not None:
        place = f"saved in {checkpoints}; {how_to_resume()}"
    error = StoppedError(f"stopped by {by} {where}; {place}")
    error.signal = number
    on_every_rank(error)
    return error


def exit_stopped(comm: Communicator) -> NoReturn:
    """End a script that has saved with status 75; collective."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # it would replace the status
    atexit.register(_keep_status)
    comm.barrier()  # the first rank that ends may take the others along
    sys.exit(StoppedError.status)


def _keep_status() -> None:
    for number in (signal.SIGTERM, signal.SIGUSR1):
        signal.signal(number, signal.SIG_IGN)
    # `python -m mpi4py` would call MPI_Abort, and so kill the ranks that are still cleaning up.
    # The public `mpi4py.run.set_abort_status` ignores a 0.
    set_status = getattr(sys.modules.get("mpi4py.MPI"), "_set_abort_status", None)
    if set_status and not hasattr(sys, "last_value"):
        set_status(0)
