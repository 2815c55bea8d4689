"""Reads the folders of ``torch.distributed.checkpoint``, whose own reader unpickles anything."""

import io
import itertools
import pickle
import warnings
from enum import Enum, EnumType
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Any

import torch
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.default_planner import DefaultLoadPlanner
from torch.distributed.checkpoint.filesystem import FileSystemReader
from torch.distributed.checkpoint.metadata import Metadata, TensorStorageMetadata
from torch.distributed.checkpoint.planner import ReadItem
from torch.distributed.checkpoint.state_dict_loader import load

from paropt_hpc._util.nested import KeyPath, get
from paropt_hpc.checkpointing.retention import FoundCheckpoint
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import DataError
from paropt_hpc.runs.file_errors import raising_os_errors, read_if_exists, retrying
from paropt_hpc.torch import private_api
from paropt_hpc.torch.checksums import Archive, verify_together
from paropt_hpc.torch.periodic_sync.replica_group import FOLLOWER
from paropt_hpc.torch.periodic_sync.state import files
from paropt_hpc.torch.periodic_sync.state.layout import record_of
from paropt_hpc.torch.periodic_sync.state.record import Record, Saved

METADATA = ".metadata"
_MARK = ("optimizer", "param_groups", 0, "params")  # a key that each rank has
# All that PyTorch pickles into the metadata, besides dtypes and a path. None has any effect.
_ALLOWED = {
    "collections": "OrderedDict",
    "torch": "Size",
    "torch.serialization": "_get_layout",
    "torch.distributed.checkpoint.filesystem": "_StorageInfo",
    "torch.distributed.checkpoint.metadata": "BytesStorageMetadata ChunkStorageMetadata Metadata "
    "MetadataIndex StorageMeta TensorProperties TensorStorageMetadata _MEM_FORMAT_ENCODING",
}


def _member(owner: object, name: str) -> Enum:
    """Stand in for `getattr`, by which some versions of Python pickle a member of an `Enum`."""
    if not isinstance(owner, EnumType):
        raise pickle.UnpicklingError("it names builtins.getattr, which could run code")
    return owner[name]


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        if module.partition(".")[0] == "pathlib" and name.endswith("Path"):
            return PurePosixPath
        if (module, name) == ("builtins", "getattr"):
            return _member
        is_dtype = module == "torch" and isinstance(vars(torch).get(name), torch.dtype)
        if not (is_dtype or name in _ALLOWED.get(module, "").split()):
            raise pickle.UnpicklingError(f"it names {module}.{name}, which could run code")
        return super().find_class(module, name)


class _Reader(FileSystemReader):
    def __init__(self, folder: Path, metadata: Metadata) -> None:
        super().__init__(folder)
        self._checked_metadata = metadata

    def read_metadata(self, *_: Any, **__: Any) -> Metadata:
        return self._checked_metadata


class _Planner(DefaultLoadPlanner):
    def __init__(self, values: dict[str, Any]) -> None:
        super().__init__()
        self._values = values

    def load_bytes(self, read_item: ReadItem, value: io.BytesIO) -> None:
        self._values[read_item.dest_index.fqn] = files.loaded(value)


def find(comm: Communicator, folder: Path) -> FoundCheckpoint:
    """Return the state of the one `PeriodicSync` in a folder, and verify its files; collective."""
    with comm.raise_on_all_ranks():
        metadata = _metadata_of(folder)
        prefix = _prefix_of(folder, metadata)
        archives = _files_of(folder, metadata.storage_data)
    verify_together(comm, archives)
    read = partial(_record, folder, metadata, prefix)
    known = set(metadata.planner_data.values())
    size = next(rank for rank in itertools.count() if (*prefix, f"rank{rank}", *_MARK) not in known)
    leads = [(*prefix, f"rank{rank}", "outer", "common") in known for rank in range(size)]
    with comm.raise_on_all_ranks():
        first = read(0)
    saved = Saved(first["roles"] or [0 if one else FOLLOWER for one in leads], read)
    entries = [METADATA, *(one[0].path.name for one in archives)]
    return FoundCheckpoint(int(first["steps"]), None, METADATA, entries, 0, saved)


def _metadata_of(folder: Path) -> Metadata:
    content = read_if_exists(path := folder / METADATA) or b""
    try:
        metadata = _Unpickler(io.BytesIO(content)).load()
        if not (isinstance(metadata, Metadata) and isinstance(metadata.planner_data, dict)):
            raise TypeError("it does not describe a nested state")
    except Exception as error:  # a damaged pickle may raise anything
        raise DataError(f"cannot read {path}: {error}; restore it, or use another folder") from None
    return metadata


def _prefix_of(folder: Path, metadata: Metadata) -> KeyPath:
    ranks = [path[:-4] for path in metadata.planner_data.values() if path[-4:] == _MARK]
    prefixes = [path[:-1] for path in ranks if path[-1:] == ("rank0",)]
    if len(prefixes) != 1:
        raise DataError(
            f"{folder} must hold the state of one PeriodicSync, got {len(prefixes)}; load it by "
            "torch.distributed.checkpoint.load"
        )
    return tuple(prefixes[0])


def _record(folder: Path, metadata: Metadata, prefix: KeyPath, rank: int) -> Record:
    paths: dict[str, KeyPath] = metadata.planner_data
    wanted = {(*prefix, key) for key in ("steps", "ahead", f"rank{rank}")}
    flat = {
        key: torch.empty(kind.size, dtype=kind.properties.dtype)
        if isinstance(kind, TensorStorageMetadata)
        else None
        for key, kind in metadata.state_dict_metadata.items()
        if paths[key][: len(prefix) + 1] in wanted
    }
    flat |= retrying(partial(_load, folder, metadata, flat), folder)
    return record_of(get(private_api.unflatten_state_dict(flat, paths), prefix), rank, folder)


def _load(folder: Path, metadata: Metadata, flat: dict[str, Any]) -> dict[str, Any]:
    """Fill the tensors, and return the other values."""
    values: dict[str, Any] = {}
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "torch.distributed is disabled")
        try:
            reader = _Reader(folder, metadata)
            load(flat, storage_reader=reader, planner=_Planner(values), no_dist=True)
            return values
        except CheckpointException as error:
            cause, _ = next(iter(error.failures.values()))
    try:
        with raising_os_errors():
            raise cause
    except Exception as error:
        if isinstance(error, OSError) and not isinstance(error, FileNotFoundError):
            raise
        raise DataError(f"cannot read {folder}: {error}") from None


def _files_of(folder: Path, places: dict[Any, Any]) -> list[list[Archive]]:
    """Return the archives in each file; PyTorch writes one for each value."""
    found: dict[str, list[Archive]] = {}
    for place in places.values():
        if not getattr(place, "transform_descriptors", None):  # such as a compression
            archive = Archive(folder / place.relative_path, place.offset, place.length)
            found.setdefault(place.relative_path, []).append(archive)
    return [found[name] for name in sorted(found)]
