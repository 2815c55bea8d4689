"""Torch's store under srun, on the node that ``MASTER_ADDR`` names.

Torch opens the store on rank 0, and no variable tells the other tasks where that is. It need not be
on the first node: Slurm may number the tasks by switch or by a host file, yet sorts the node list.
"""

import os
from collections.abc import Iterator, Mapping
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from paropt_hpc._util import launcher_env
from paropt_hpc.torch import private_api


def swaps_role(environ: Mapping[str, str], rank: int) -> bool:
    """Return whether this task must open the store in place of rank 0, or is that rank; local."""
    if not launcher_env.is_srun(environ) or "TORCHELASTIC_RUN_ID" in environ:
        return False
    here, named = environ.get("SLURMD_NODENAME"), environ.get("MASTER_ADDR")
    are_nodes = {here, named} <= launcher_env.hosts_in(environ.get("SLURM_STEP_NODELIST", ""))
    if not (are_nodes and environ.get("MASTER_PORT") and "SLURM_LOCALID" in environ):
        return False
    is_server = here == named and environ["SLURM_LOCALID"] == "0"
    return is_server != (rank == 0)


def in_swapped_role(
    rank: int, size: int, timeout: timedelta = dist.constants.default_pg_timeout, **_: Any
) -> Iterator[tuple[private_api.Store, int, int]]:
    """Handle ``env://`` for such a task, while the others use torch's handler; collective."""
    store = dist.TCPStore(  # type: ignore[attr-defined]
        os.environ["MASTER_ADDR"],
        int(os.environ["MASTER_PORT"]),
        size,
        is_master=rank != 0,
        timeout=timeout,
        multi_tenant=True,
        use_libuv=os.environ.get("USE_LIBUV", "1") == "1",
    )
    yield store, rank, size
