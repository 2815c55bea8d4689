"""The communicator of all ranks, with a check that not every process is rank 0.

A process that cannot load MPI, or loads another MPI than that of the launcher, is rank 0 of 1. Four
such processes would train four times and write the same files. The environment variables of the
launcher reveal how many processes there are.
"""

import os
import shlex
import shutil
import sys
from pathlib import Path

from paropt_hpc import errors
from paropt_hpc._util import launcher_env
from paropt_hpc.comm.communicator import Communicator, SerialCommunicator
from paropt_hpc.comm.core import native
from paropt_hpc.comm.from_mpi4py import AnyCommunicator, as_communicator
from paropt_hpc.errors import install_hint, on_every_rank


def world() -> Communicator:
    """Return a new communicator of all ranks; starts MPI.

    Collective over all ranks. Without an MPI library, or with one that cannot start, the result is
    a :class:`SerialCommunicator`, unless a launcher has started several processes.

    Raises
    ------
    MPINotFoundError
        Several processes were started, but there is no MPI library.
    MPIMismatchError
        Several processes were started, but MPI has one rank in each: the launcher belongs to
        another MPI. Or ``paropt_hpc._mpi`` was built against another one.
    """
    size, variable = launcher_env.least_size(os.environ)
    try:
        from mpi4py import MPI
    except (ImportError, RuntimeError) as error:
        # The wheels of mpi4py raise RuntimeError if there is no libmpi.
        if not isinstance(error, ImportError) and "cannot load MPI library" not in str(error):
            raise
        if size > 1:
            reason = (str(error).splitlines() or [type(error).__name__])[0]
            missing = errors.MPINotFoundError(
                f"{variable} shows that at least {size} processes were started, but mpi4py has "
                f"no MPI library ({reason}); install one ({install_hint('mpich')}, or load your "
                f"cluster's MPI module), or unset {variable} to run each process alone"
            )
            raise on_every_rank(missing) from error
        return SerialCommunicator()
    if text := _mismatch(MPI.COMM_WORLD.Get_size()):
        raise on_every_rank(errors.MPIMismatchError(text))
    return Communicator(MPI.COMM_WORLD)


def check_not_alone(comm: Communicator) -> None:
    """Raise where `world` would, unless the communicator is meant to have a single rank."""
    is_suspect = comm.transport.has_mpi and not comm.transport.is_self
    if is_suspect and (text := _mismatch(sys.modules["mpi4py.MPI"].COMM_WORLD.Get_size())):
        raise on_every_rank(
            errors.MPIMismatchError(f"{text}; for independent tasks, pass MPI.COMM_SELF")
        )


def _mismatch(world_size: int) -> str:
    """Return cause and remedy if the launcher has started several processes and MPI sees one."""
    return "" if world_size > 1 else launcher_env.why_alone(os.environ, native.library())


def local_device(comm: AnyCommunicator, count: int) -> int:
    """Return the number of the GPU that this rank uses, of `count` visible ones; local.

    It follows from `Communicator.node_rank`: under an ``mpiexec`` inside a Slurm job
    ``SLURM_LOCALID`` is 0 for every rank. That variable is only used if MPI reports a single rank
    on the node, as Open MPI does with some of Slurm's PMIx plugins.
    """
    comm = as_communicator(comm)
    place = comm.node_rank
    if comm.node_size == 1 and os.environ.get("SLURM_LOCALID", "").isdecimal():
        place = int(os.environ["SLURM_LOCALID"])
    return int(place % count)


def srun_plugin() -> str | None:
    """Return the plugin of ``srun --mpi=`` for the MPI library, None for an unknown one; local."""
    try:
        library = native.library()
    except (ImportError, RuntimeError):  # there is no MPI library
        return None
    return launcher_env.plugin_for(library)


def mpiexec() -> list[str]:
    """Return the command that starts ranks: ``PAROPT_MPIEXEC``, or a found ``mpiexec``."""
    if named := os.environ.get("PAROPT_MPIEXEC"):
        return shlex.split(named)
    beside = Path(sys.executable).with_name("mpiexec")  # of an MPI installed by pip
    found = str(beside) if beside.exists() else shutil.which("mpiexec")
    if found is None:
        raise errors.ConfigError(
            f"mpiexec is not on PATH: {install_hint('mpich')}, load your MPI module, "
            "or set PAROPT_MPIEXEC"
        )
    return [found]
