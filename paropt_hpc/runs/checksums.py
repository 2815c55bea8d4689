"""Size and checksum of the files of a checkpoint, which the ranks verify together."""

import re
import zlib
from collections.abc import Iterable
from pathlib import Path

from paropt_hpc._util import nfs
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.json_values import gather_json
from paropt_hpc.runs.file_errors import MISSING, retrying

SLOW_DISK = 10e6  # bytes per second of the slowest disk that ranks wait for
_BLOCK = 1 << 20  # bytes
Facts = dict[str, int]  # "bytes" and "crc32"
Files = dict[str, Facts]  # by their paths from the checkpoint's folder


def facts_of(path: Path) -> Facts:
    """Read a file block by block; local."""

    def attempt() -> Facts:
        size = checksum = 0
        with path.open("rb") as file:
            while block := file.read(_BLOCK):
                size, checksum = size + len(block), zlib.crc32(block, checksum)
        return {"bytes": size, "crc32": checksum}

    return retrying(attempt, path)


def reading_seconds(files: Files) -> float:
    """Return how long ranks should wait for one that reads all these files."""
    return sum(facts["bytes"] for facts in files.values()) / SLOW_DISK


def damage(comm: Communicator, folder: Path, files: Files, *, shared: bool) -> str:
    """Return which file is missing or has changed; empty if none. Collective.

    If the folder need not be `shared`, a file's name ends with the rank that has written it.
    """
    if shared:
        own = sorted(files)[comm.rank :: comm.size]
    else:
        own = [name for name in files if _writer(name) % comm.size == comm.rank]
    with comm.patience(reading_seconds(files)):
        ranks = _verified(comm, folder, files, own)
        missing = {name for lacking, _ in ranks for name in lacking}
        if missing and not shared:  # it may be on the disk of another node
            ranks += (again := _verified(comm, folder, files, sorted(missing)))
            missing = missing.intersection(*(lacking for lacking, _ in again))
    if changed := [name for _, names in ranks for name in names]:
        return f"size or checksum of {Path(changed[0]).name} differs from the manifest"
    return f"{Path(min(missing)).name} is missing" if missing else ""


def _verified(
    comm: Communicator, folder: Path, files: Files, names: Iterable[str]
) -> list[list[list[str]]]:
    """Return for each rank the names of the missing files, and those of the changed ones."""
    missing, changed = [], []
    with comm.raise_on_all_ranks():
        for name in names:
            path = folder / name
            if name.startswith("../"):  # beside the checkpoint
                nfs.refresh(path := folder.parent / Path(name).name)
            try:
                if facts_of(path) != files[name]:
                    changed.append(name)
            except MISSING:
                missing.append(name)
    return gather_json(comm, [missing, changed])


def _writer(name: str) -> int:
    number = re.search(r"(\d+)\.\w+$", name)
    return int(number[1]) if number else 0
