"""Whether all ranks see the folder that rank 0 sees."""

import platform
import time
from collections.abc import Callable
from pathlib import Path
from uuid import uuid4

import numpy as np

from paropt_hpc import _nfs
from paropt_hpc.comm import Communicator
from paropt_hpc.runs.files import writing_into

__all__ = ["REMEDY", "blind_ranks", "not_shared", "why_unseen"]

REMEDY = "put it on a file system that all nodes share"
_PAUSE = 0.2  # seconds


def blind_ranks(comm: Communicator, folder: Path, patience: float = 0) -> list[int]:
    """Return the ranks that do not find a new file of rank 0 within so many seconds; collective.

    The folder is created if needed.
    """
    token = np.frombuffer(uuid4().bytes, np.uint8).copy()
    comm.broadcast(token)
    path = folder / f".preflight-{token.tobytes().hex()}"
    with comm.raise_on_all_ranks():
        if comm.rank == 0:
            with writing_into(folder):
                path.touch()
    seen = comm.gather_scalars(float(_appears(path, patience)))
    if comm.rank == 0:
        path.unlink()
    return np.flatnonzero(seen == 0).tolist()


def not_shared(folder: Path) -> str:
    """Return why this rank does not find what rank 0 has in a folder, and the remedy."""
    return f"{folder} is not the same folder on host {platform.node()} as for rank 0; {REMEDY}"


def why_unseen(comm: Communicator, folder: Path, finds: Callable[[], bool]) -> str:
    """Return `not_shared` if rank 0 `finds` what another rank lacks, else ""; collective."""
    reason = next(filter(None, comm.gather_texts("" if finds() else not_shared(folder))), "")
    # Rank 0 looks last, since a running job may just have removed what the others lack.
    if reason and comm.gather_scalars(comm.rank == 0 and finds())[0]:
        return reason
    return ""


def _appears(path: Path, patience: float) -> bool:
    deadline = time.monotonic() + patience
    while not _nfs.exists(path):
        if time.monotonic() >= deadline:
            return False
        time.sleep(_PAUSE)
    return True
