"""Folders of PyTorch's `Checkpointer` and of `PeriodicSync` up to 0.16.0.

Their manifest names a subfolder with a file for each rank, which has no checksum but PyTorch's own.
Beside DDP, only the file of rank 0 has the model and the optimizers.
"""

import re
from contextlib import suppress
from pathlib import Path
from typing import Any

from paropt_hpc.checkpointing.retention import FoundCheckpoint
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import DataError
from paropt_hpc.runs.file_errors import is_file, listing
from paropt_hpc.runs.files import is_link, remove
from paropt_hpc.runs.overwrite_check import head
from paropt_hpc.runs.run_identity import TORCH_MANIFEST
from paropt_hpc.torch.checksums import Archive, verify_together
from paropt_hpc.torch.periodic_sync.state import files
from paropt_hpc.torch.periodic_sync.state.layout import FORMAT
from paropt_hpc.torch.periodic_sync.state.record import Saved

_SUBFOLDER = re.compile(r"periodic-sync-[0-9a-f]{32}")
_CLAIM = re.compile(rf"\.{_SUBFOLDER.pattern}\.(claim|pending)")
_RECORD = re.compile(r"rank\d+\.pt|\.rank\d+\.pt-[0-9a-f]{32}\.tmp")


def find(
    comm: Communicator, folder: Path, manifest: dict[str, Any], *, verified: bool
) -> FoundCheckpoint:
    """Return the checkpoint that a manifest names; collective."""
    with comm.raise_on_all_ranks():
        match manifest:
            case {"name": str(name), "steps": int(steps), "roles": list(roles)} if (
                _SUBFOLDER.fullmatch(name) and 0 in roles
            ):
                paths = [folder / name / f"rank{rank}.pt" for rank in range(len(roles))]
            case _:
                raise DataError(
                    f"{folder / TORCH_MANIFEST} is damaged: it names no checkpoint; restore it, or "
                    "use another folder"
                )
    if verified:
        verify_together(comm, [[Archive(path)] for path in paths])
    saved = Saved(roles, lambda rank: FORMAT.read(files.read(paths[rank]), paths[rank]))
    return FoundCheckpoint(
        steps, manifest.get("writer"), TORCH_MANIFEST, [name, TORCH_MANIFEST], 0, saved
    )


def remove_if_ours(path: Path) -> None:
    """Remove an entry of a folder if it is such a checkpoint, or left over from its save."""
    if _CLAIM.fullmatch(path.name) or (_SUBFOLDER.fullmatch(path.name) and is_link(path)):
        remove(path)
    elif _SUBFOLDER.fullmatch(path.name):
        for one in listing(path):
            if _RECORD.fullmatch(one.name) and _is_archive(one):
                remove(one)
        with suppress(OSError):
            path.rmdir()


def _is_archive(path: Path) -> bool:
    """Return whether ``torch.save`` has written it, or has begun to."""
    return is_file(path) and b"PK\3\4".startswith(head(path)[:4])
