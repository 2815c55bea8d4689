"""Whether all ranks see the folder that rank 0 sees."""

import platform
import re
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from uuid import uuid4

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.runs.file_errors import exists, listing, make_folder, retrying
from paropt_hpc.runs.files import remove, writing_into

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
                retrying(path.touch, folder, "write into")
    with comm.raise_on_all_ranks():
        is_seen = _appears(path, patience)
    with comm.raise_on_all_ranks():
        if comm.rank == 0:
            remove(path)
    return np.flatnonzero(comm.gather_scalars(is_seen) == 0).tolist()


def keeper_of(comm: Communicator, folder: Path) -> int:
    """Return the lowest rank that has the same folder as this one; collective.

    The folder is created if needed.
    """
    if comm.size == 1:
        return 0
    stem = comm.gather_texts("" if comm.rank else f".disk-{uuid4().hex}-")[0]
    own, keeper = folder / f"{stem}{comm.rank}", 0

    def leave_mark() -> None:
        make_folder(folder)
        own.touch()

    has_marked = comm.rank == 0
    try:
        with comm.raise_on_all_ranks():
            if has_marked:
                retrying(leave_mark, own, "write")
        with comm.raise_on_all_ranks():
            if not exists(folder / f"{stem}0"):
                has_marked = True
                retrying(leave_mark, own, "write")
        with comm.raise_on_all_ranks():
            if has_marked:
                marks = listing(folder, f"{stem}*")
                keeper = min(int(one.name.removeprefix(stem)) for one in marks)
    finally:
        if has_marked:
            with suppress(OSError):  # the next keeper removes it
                own.unlink()
    return keeper


def remove_marks(folder: Path) -> None:
    """Remove what a kill amid `keeper_of` has left; only the holder of the lock may call it."""
    for one in listing(folder, ".disk-*"):
        if re.fullmatch(r"\.disk-[0-9a-f]{32}-\d+", one.name):
            remove(one)


def not_shared(folder: Path) -> str:
    """Return why this rank does not find what rank 0 has in a folder, and the remedy."""
    return f"{folder} is not the same folder on host {platform.node()} as for rank 0; {REMEDY}"


def why_unseen(comm: Communicator, folder: Path, finds: Callable[[], bool]) -> str:
    """Return `not_shared` if rank 0 `finds` what another rank lacks, else ""; collective."""
    with comm.raise_on_all_ranks():
        own = "" if finds() else not_shared(folder)
    if not (reason := next(filter(None, comm.gather_texts(own)), "")):
        return ""
    with comm.raise_on_all_ranks():
        # Rank 0 looks last, since a running job may just have removed what the others lack.
        is_there = comm.rank == 0 and finds()
    return reason if comm.gather_scalars(is_there)[0] else ""


def _appears(path: Path, patience: float) -> bool:
    deadline = time.monotonic() + patience
    while not exists(path):
        if time.monotonic() >= deadline:
            return False
        time.sleep(_PAUSE)
    return True
