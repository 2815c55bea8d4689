"""Records on disk: a file for each rank in a new subfolder, which a manifest names last.

Until the manifest is replaced the checkpoint before is whole, so a run may die at any moment.
"""

import io
import itertools
import json
import pickle
import re
import shutil
import uuid
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.distributed.checkpoint.filesystem import FileSystemReader
from torch.distributed.checkpoint.metadata import TensorStorageMetadata
from torch.distributed.checkpoint.state_dict_loader import load

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import DataError
from paropt_hpc.runs.files import replacing, write_atomically
from paropt_hpc.runs.versions import installed_versions
from paropt_hpc.torch import _private
from paropt_hpc.torch.periodic_sync.replica_group import FOLLOWER
from paropt_hpc.torch.periodic_sync.state.layout import FORMAT, record_of
from paropt_hpc.torch.periodic_sync.state.record import Record
from paropt_hpc.torch.periodic_sync.trees import KeyPath, get

_MANIFEST = "periodic-sync.json"
_SUBFOLDER = re.compile(r"periodic-sync-[0-9a-f]{32}")
# NumPy's numbers, which schedules often leave in an optimizer; they run no code.
_NUMPY: list[Any] = [
    np.float64().__reduce__()[0],
    np.empty(0).__reduce__()[0],
    np.ndarray,
    np.dtype,
    *(type(np.dtype(letter)) for letter in "?bBhHiIlLefd"),
]


class Saved(NamedTuple):
    """A checkpoint in a folder."""

    name: str
    roles: list[int]
    read: Callable[[int], Record]  # the record of a rank


def write(comm: Communicator, folder: Path, record: Record) -> None:
    """Replace the checkpoint in a folder, which the nodes need not share; collective."""
    name = comm.gather_texts(f"periodic-sync-{uuid.uuid4().hex}")[0]
    manifest = {"name": name, "steps": record["steps"], "roles": record["roles"]}
    try:
        with comm.raise_on_all_ranks():
            _manifest(folder)  # refuses that of a later version
            _write_record(folder / name / f"rank{comm.rank}.pt", record)
    except DataError:
        shutil.rmtree(folder / name, ignore_errors=True)
        raise
    for writes in (comm.rank == 0, comm.rank != 0):
        with comm.raise_on_all_ranks():
            if writes and _manifest(folder) != manifest:
                stamped = FORMAT.stamped(manifest | {"versions": installed_versions()})
                write_atomically(folder / _MANIFEST, json.dumps(stamped) + "\n")
    for other in folder.iterdir():
        if other.name != name and _SUBFOLDER.fullmatch(other.name):
            shutil.rmtree(other, ignore_errors=True)
    comm.barrier()


def find(folder: Path) -> Saved | None:
    """Return the checkpoint of `write` or of ``torch.distributed.checkpoint`` in a folder."""
    if (manifest := _manifest(folder)) is not None:
        name = manifest["name"]
        return Saved(
            name, manifest["roles"], lambda rank: _read_record(folder / name / f"rank{rank}.pt")
        )
    return _of_pytorch(folder) if (folder / ".metadata").exists() else None


def _manifest(folder: Path) -> dict[str, Any] | None:
    path = folder / _MANIFEST
    if not path.exists():
        return None
    try:
        stored = json.loads(path.read_bytes())
        FORMAT.check(stored["version"], path)
        if not (_SUBFOLDER.fullmatch(stored["name"]) and 0 in stored["roles"]):
            raise TypeError("it names no checkpoint")
        return {key: stored[key] for key in ("name", "steps", "roles")}
    except (OSError, json.JSONDecodeError, UnicodeError, KeyError, TypeError) as error:
        raise DataError(f"{path} is damaged ({error}); restore it, or use another folder") from None


def _write_record(path: Path, record: Record) -> None:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with replacing(path) as file:
            torch.save(FORMAT.stamped(record), file)
    except (OSError, RuntimeError) as error:  # PyTorch's writer hides a full disk in the second
        raise DataError(
            f"cannot write {path}: {error}; the checkpoint before is unchanged"
        ) from None
    _read_record(path)  # a state that cannot be loaded must not replace one that can


def round_trip(state: object) -> None:
    """Write and read a small state in memory; raise what a checkpoint of it would."""
    torch.save(state, file := io.BytesIO())
    with torch.serialization.safe_globals(_NUMPY):
        torch.load(io.BytesIO(file.getvalue()), "cpu", weights_only=True)


def _read_record(path: Path) -> Record:
    try:
        with torch.serialization.safe_globals(_NUMPY):
            return FORMAT.read(torch.load(path, "cpu", weights_only=True, mmap=True), path)
    except FileNotFoundError:
        raise DataError(
            f"{path} is missing; to resume on other nodes, all must share the folder"
        ) from None
    except (OSError, RuntimeError, pickle.UnpicklingError) as error:
        raise DataError(f"cannot read {path}: {error}") from None


def _of_pytorch(folder: Path) -> Saved:
    metadata = FileSystemReader(folder).read_metadata()
    paths: dict[str, KeyPath] = metadata.planner_data
    mark = ("optimizer", "param_groups", 0, "params")
    ranks = [path[:-4] for path in paths.values() if path[-4:] == mark]
    prefixes = [path[:-1] for path in ranks if path[-1:] == ("rank0",)]
    if len(prefixes) != 1:
        raise DataError(
            f"{folder} must hold the state of one PeriodicSync, got {len(prefixes)}; load it by "
            "torch.distributed.checkpoint.load"
        )
    (prefix,) = prefixes

    def read(rank: int) -> Record:
        wanted = {(*prefix, key) for key in ("steps", "ahead", f"rank{rank}")}
        flat = {
            key: torch.empty(kind.size, dtype=kind.properties.dtype)
            if isinstance(kind, TensorStorageMetadata)
            else None
            for key, kind in metadata.state_dict_metadata.items()
            if paths[key][: len(prefix) + 1] in wanted
        }
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "torch.distributed is disabled")
            load(flat, checkpoint_id=folder, no_dist=True)
        return record_of(get(_private.unflatten_state_dict(flat, paths), prefix), rank, folder)

    known = set(paths.values())
    size = next(rank for rank in itertools.count() if (*prefix, f"rank{rank}", *mark) not in known)
    leads = [(*prefix, f"rank{rank}", "outer", "common") in known for rank in range(size)]
    return Saved(".metadata", read(0)["roles"] or [0 if one else FOLLOWER for one in leads], read)
