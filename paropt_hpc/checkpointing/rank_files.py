"""A rank's file in a checkpoint: its arrays by name, and last an index of all its leaves.

An array that rank 0 or the node's leader has too is only in that rank's file, as the index says.
Entries are stored in their order in memory, so that a mapping of the file has that order too.
"""

import hashlib
import io
import json
import math
import os
import resource
import threading
import weakref
import zipfile
from collections.abc import Callable, Container
from functools import partial
from importlib import import_module
from io import BufferedReader, BytesIO
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import numpy as np

from paropt_hpc.averaging.arrays.axis_order import as_array, as_in_vector
from paropt_hpc.checkpointing import serialize
from paropt_hpc.checkpointing.serialize import Leaf, Leaves
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import DataError
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.runs import rank_part
from paropt_hpc.runs.file_errors import raising_os_errors, retrying
from paropt_hpc.runs.formats import Format
from paropt_hpc.runs.npz import FortranArray

_RECENT = 4  # a rank's arrays are in its own file, its node leader's and rank 0's

T = TypeVar("T")


class OpenFiles:
    """Keeps the files that were used last, and those that are pinned; local.

    A file is closed once it is neither kept nor being read, at the latest with this object.
    """

    def __init__(self) -> None:
        self._pinned: dict[Path, _Descriptor] = {}
        self._recent: dict[Path, _Descriptor] = {}  # the oldest first
        self._identities: dict[Path, os.stat_result] = {}
        self._is_closed = False
        self._mutex = threading.Lock()

    def open(self, path: Path, *, pin: bool = False) -> io.BufferedReader:
        """Return a reader with a position of its own. It pins only if descriptors are plentiful."""
        with self._mutex:
            descriptor = self._pinned.get(path) or self._recent.pop(path, None) or self._new(path)
            if not (self._is_closed or path in self._pinned):
                kept = self._pinned if pin and self._has_room(descriptor) else self._recent
                kept[path] = descriptor
            if len(self._recent) > _RECENT:
                del self._recent[next(iter(self._recent))]
        return io.BufferedReader(_Cursor(descriptor), 8192)  # the default is long for a header

    def pin(self, path: Path) -> None:
        """Keep a file open, however few descriptors are left."""
        self._pinned[path] = (
            self._pinned.get(path) or self._recent.pop(path, None) or self._new(path)
        )

    def discard(self, path: Path) -> None:
        """Close a file after an error, so that the next use opens it anew."""
        with self._mutex:
            self._pinned.pop(path, None)
            self._recent.pop(path, None)

    def close(self) -> None:
        """Close all files. A later read opens its file anew, and does not keep it."""
        self._is_closed = True
        self._pinned.clear()
        self._recent.clear()

    def _new(self, path: Path) -> "_Descriptor":
        descriptor = _Descriptor(path)
        found = os.fstat(descriptor.number)
        if not os.path.samestat(found, self._identities.setdefault(path, found)):
            raise OSError("a job has replaced it while it was read")
        return descriptor

    def _has_room(self, descriptor: "_Descriptor") -> bool:
        """Take a quarter of the descriptors at most, and none once half of them are in use."""
        soft = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        limit = math.inf if soft == resource.RLIM_INFINITY else soft
        return len(self._pinned) < limit / 4 and descriptor.number < limit / 2


class _Descriptor:
    """Closes a file when the last reference ends."""

    def __init__(self, path: Path) -> None:
        self.number = os.open(path, os.O_RDONLY)
        weakref.finalize(self, os.close, self.number)


class _Cursor(io.RawIOBase):
    """Reads an open file at a position of its own, so threads and forks do not disturb it."""

    def __init__(self, descriptor: _Descriptor) -> None:
        self._descriptor: _Descriptor | None = descriptor
        self._position = 0

    def fileno(self) -> int:
        if self._descriptor is None:
            raise ValueError("the file is closed")
        return self._descriptor.number

    def close(self) -> None:
        self._descriptor = None
        super().close()

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        if whence == os.SEEK_END:
            offset += os.fstat(self.fileno()).st_size
        elif whence == os.SEEK_CUR:
            offset += self._position
        self._position = offset
        return offset

    def readinto(self, buffer: Any) -> int:
        count = os.preadv(self.fileno(), [buffer], self._position)
        self._position += count
        return count


def _migration(name: str) -> Callable[[dict[str, Any]], Any]:
    return lambda index: getattr(import_module("paropt_hpc._stored.checkpointers"), name)(index)


FORMAT = Format("Checkpointer", 3, {1: _migration("with_containers"), 2: _migration("with_orders")})
AVERAGED = "parameters"  # an optional leaf: the names of what the Averagers have returned
IDLE = "idle"  # an optional tree: by number, the generators of ranks that the job has had earlier
HOLDERS = "holders"  # an optional leaf: the places that still had a shared parameter or generator


class RunInfo(NamedTuple):
    """What each rank stores about the whole run, as the leaf "run"."""

    steps: int
    ranks: int
    averagers: int
    gossiped: bool
    knows_start: bool = False  # whether the leaves tell the forms that the run began with


def part_of(comm: Communicator, leaves: Leaves) -> dict[str, Any]:
    """Return what this rank writes; collective."""
    hashes = {name: _hash_as_stored(name, leaf) for name, leaf in leaves.items() if leaf.read}
    leader = min(comm.node_ranks)
    texts = comm.gather_texts(" ".join(hashes.values()) if comm.rank == leader else "")
    owners = {one: rank for rank in (leader, 0) for one in texts[rank].split()}
    arrays, index = {}, {}
    for name, leaf in leaves.items():
        owner = owners.get(hashes[name], comm.rank) if leaf.read else None
        index[name] = [owner, *leaf[:-1]]
        if leaf.read and owner == comm.rank:
            arrays[name] = _for_npy(leaf.read(slice(None)), leaf)
    text = json.dumps(FORMAT.stamped(index))
    return arrays | {"index": np.frombuffer(text.encode(), np.uint8)}


def _hash_as_stored(name: str, leaf: Leaf) -> str:
    facts = name, leaf.value, leaf.dtype, leaf.shape, leaf.stored_order
    return hashlib.sha256(repr(facts).encode()).hexdigest()[:32]


def _for_npy(entries: Array, leaf: Leaf) -> Array:
    """Return the view that describes them best to `numpy.load`; we ourselves rely on the index."""
    if entries.dtype.names:
        entries = entries.view(serialize.from_text(leaf.dtype))  # NumPy would warn of metadata
        try:
            np.lib.format.write_array(BytesIO(), entries[:0], version=(1, 0))
        except ValueError:  # such as fields that are out of order, or have Greek names
            entries = entries.view(f"V{entries.itemsize}")
    array = as_array(entries, leaf.shape, leaf.stored_order)
    if array.flags.c_contiguous:
        return array
    return array.view(FortranArray) if array.flags.fnc else as_in_vector(array, leaf.stored_order)


class RankFiles:
    """Reads the files of a checkpoint whose checksums are right; local.

    It keeps those of rank 0 and of the `revisited` ranks open, by default all.
    """

    def __init__(
        self, folder: Path, files: OpenFiles, revisited: Container[int] | None = None
    ) -> None:
        self._folder = folder
        self._files = files
        self._revisited = revisited
        self._ends: dict[Path, dict[str, int]] = {}

    def run(self) -> RunInfo:
        """Return what the checkpoint says about its run."""
        return RunInfo(*self.leaves("run", 0)["run"].load())

    def leaves(self, prefix: str, rank: int) -> Leaves:
        """Return a saved rank's leaves whose names begin so. Entries are read on demand."""
        path = self._path(rank)

        def read_index() -> bytes:
            with self._open(rank) as raw, np.load(raw, allow_pickle=False) as file:
                if "index" not in file:
                    raise DataError(f"no Checkpointer has written {path}; use another folder")
                return bytes(file["index"].tobytes())

        index = FORMAT.read(json.loads(self._reading(path, read_index)), path)
        found = {}
        for name, (owner, *row) in index.items():
            if name.startswith(prefix):
                fields: list[Any] = [tuple(one) if isinstance(one, list) else one for one in row]
                leaf = Leaf(*fields)
                read = None if owner is None else partial(self._read, owner, name, leaf)
                found[name] = leaf._replace(read=read)
        return found

    def _path(self, rank: int) -> Path:
        return self._folder / f"{rank_part(rank)}.npz"

    def _open(self, rank: int) -> BufferedReader:
        pin = rank == 0 or self._revisited is None or rank in self._revisited
        return self._files.open(self._path(rank), pin=pin)

    def _read(self, owner: int, name: str, leaf: Leaf, entries: slice) -> Array:
        path, dtype = self._path(owner), serialize.from_text(leaf.dtype)

        def read() -> Array:
            with self._open(owner) as file:
                if path not in self._ends:
                    self._ends[path] = _ends(file)
                file.seek(self._ends[path][name] - (leaf.size - entries.start) * dtype.itemsize)
                return self._entries(file, entries.stop - entries.start, dtype)

        return self._reading(path, read)

    def _reading(self, path: Path, read: Callable[[], T]) -> T:
        """Raise DataError for a file that a running job removes or replaces."""

        def attempt() -> T:
            try:
                with raising_os_errors():
                    return read()
            except OSError:
                self._files.discard(path)  # its descriptor may fail for good
                raise

        try:
            return retrying(attempt, path)
        except (OSError, KeyError, zipfile.BadZipFile) as error:
            raise DataError(f"cannot read {path}: {error}; start again") from None

    def _entries(self, file: BufferedReader, count: int, dtype: np.dtype[Any]) -> Array:
        """Return those at the position of the file."""
        array = np.empty(count, dtype)
        if file.readinto(array.view(np.uint8).data) != array.nbytes:
            raise OSError("it has changed while it was read")
        return array


def _ends(file: BufferedReader) -> dict[str, int]:
    """Return where each array ends. NumPy reads only whole ones, but they are not compressed."""
    with zipfile.ZipFile(file) as archive:
        pairs = pairwise(archive.infolist())
        return {one.filename.removesuffix(".npy"): after.header_offset for one, after in pairs}
