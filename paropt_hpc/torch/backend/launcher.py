"""Torch's variables RANK, WORLD_SIZE and LOCAL_RANK, from those of an MPI launcher.

Most training scripts read these variables, which torchrun sets, before they call
``init_process_group``. Without them they train on a single process.
"""

import re
import socket
from collections.abc import Mapping

from paropt_hpc._util import launcher_env

_FIRST_PORT, _PORTS = 20000, 10000  # below those that Linux hands out by itself


def ranks(environ: Mapping[str, str]) -> dict[str, str]:
    """Return torch's variables for this process, without MPI; none unless a launcher sets them."""
    launcher = launcher_env.find(environ)
    if launcher is None or (size := launcher_env.number(environ, [launcher.size])) is None:
        return {}
    rank = launcher_env.number(environ, [launcher.rank])
    return variables(rank, size, launcher_env.local_rank(environ), launcher_env.local_size(environ))


def address_from_slurm(environ: Mapping[str, str]) -> dict[str, str]:
    """Return MASTER_ADDR and MASTER_PORT under srun; else nothing.

    There the ranks should not meet over MPI, whose start aborts them if it does not fit Slurm.
    """
    nodes = environ.get("SLURM_STEP_NODELIST") or environ.get("SLURM_NODELIST")
    if not launcher_env.is_srun(environ) or not nodes:
        return {}
    first = re.sub(r"\[(\w+)[^]]*]", r"\1", nodes).partition(",")[0]  # of a[01-04,07],b3
    try:
        socket.getaddrinfo(first, None)
    except OSError:  # Slurm's name of a node need not be that of a host
        return {}
    job, step = (
        launcher_env.number(environ, [f"SLURM_{name}_ID"]) or 0 for name in ("JOB", "STEP")
    )
    return {"MASTER_ADDR": first, "MASTER_PORT": str(_FIRST_PORT + (97 * job + step) % _PORTS)}


def variables(*values: int | None) -> dict[str, str]:
    """Return torch's variables for rank, size, local rank and local size, as far as known."""
    named = zip(("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE"), values, strict=True)
    return {name: str(value) for name, value in named if value is not None}
