"""Keeps the status of a program under ``python -m mpi4py``.

That command answers an exception with ``MPI_Abort``, at which Slurm kills all ranks before any has
exited. The job would show 137, which suggests a lack of memory.
"""

import re
import shutil
import sys
from pathlib import Path

_ABORTING = re.compile(r"mpi4py(\.run)?|paropt_hpc\.accel")
_SWITCH = re.compile(r"-[bBEIOPqsu]+")
# It does not import this package, which the program may not use. A forked child is no rank.
# The pause lets srun read the traceback, which it may lose after the abort.
_RUNNER = """\
import atexit, contextlib, os, time, mpi4py.run
pid = os.getpid()
try:
    mpi4py.run.main()
except BaseException as error:
    code = 130 if isinstance(error, KeyboardInterrupt) else 1
    if isinstance(error, SystemExit) and isinstance(error.code, (int, type(None))):
        code = (error.code or 0) % 256
    if code and os.getpid() == pid:
        atexit.register(time.sleep, 0.5)
        with contextlib.suppress(OSError, KeyError):
            os.symlink(str(code), os.environ["PAROPT_ABORT_RECORD"])
    raise
"""


def with_recorded_status(command: tuple[str, ...]) -> tuple[str, ...]:
    """Return an equivalent command that records its status before mpi4py aborts.

    Other commands stay as they are. So does another Python: it may be a script that splits words.
    """
    if "-m" not in command[1:-1]:
        return command
    at = command.index("-m", 1)
    if not (_ABORTING.fullmatch(command[at + 1]) and all(map(_SWITCH.fullmatch, command[1:at]))):
        return command
    python = shutil.which(command[0])
    if python is None or not Path(python).samefile(sys.executable):
        return command
    program = command[at + 2 :] if command[at + 1].startswith("mpi4py") else command[at:]
    return *command[:at], "-m", "mpi4py", "-c", _RUNNER, *program
