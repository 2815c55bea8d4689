"""One copy of the data for all ranks of a node.

It lies in an anonymous file in memory, which the others open through ``/proc``. Unlike a file in
``/dev/shm``, that has no quota of its own, and it vanishes with its processes however they end.
"""

import io
import math
import mmap
import os
import pickle
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, BinaryIO, TypeVar

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm import Communicator

_T = TypeVar("_T")


class Store:
    """Memory that grows without a copy, and that other processes can map; a context manager."""

    def __enter__(self) -> "Store":
        try:
            self.file: BinaryIO = os.fdopen(os.memfd_create("paropt-data"), "r+b")
        except (AttributeError, OSError):  # a Python that was built for an old C library
            self.file = TemporaryFile()
        self._mapped: dict[int, tuple[int, NDArray[Any]]] = {}
        return self

    def __exit__(self, *_: object) -> None:
        self.file.close()  # mapped arrays stay valid

    def clear(self) -> None:
        """Free all memory; the arrays so far must not be used again."""
        self._mapped.clear()
        self.file.truncate(0)

    def begin(self) -> int:
        """Start an array, whose bytes are then written to `file`; return its offset."""
        end = self.file.seek(0, io.SEEK_END)
        return self.file.seek(end + -end % mmap.ALLOCATIONGRANULARITY)

    def array(self, offset: int, shape: tuple[int, ...], dtype: Any) -> NDArray[Any]:
        """Return an array that has been written; read only."""
        self.file.flush()
        array = _map(self.file, offset, shape, dtype)
        self._mapped[id(array)] = offset, array
        return array

    def dump(self, value: object) -> int:
        """Write an object, with its large arrays so that `_load` maps them; return its offset."""

        def place(array: Any) -> Any:
            if id(array) in self._mapped:
                return self._mapped[id(array)][0], array.shape, array.dtype.str
            if not isinstance(array, np.ndarray) or array.nbytes < 1 << 16:
                return None
            offset = self.begin()
            self.file.write(np.ascontiguousarray(array).data)
            return offset, array.shape, array.dtype.str

        class Pickler(pickle.Pickler):
            def persistent_id(self, obj: Any) -> Any:
                return place(obj)

        Pickler(rest := io.BytesIO()).dump(value)
        self._mapped.clear()
        offset = self.begin()
        self.file.write(rest.getvalue())
        self.file.flush()
        return offset


def _map(file: BinaryIO, offset: int, shape: tuple[int, ...], dtype: Any) -> NDArray[Any]:
    nbytes = math.prod(shape) * np.dtype(dtype).itemsize
    if not nbytes:
        return np.empty(shape, dtype)
    memory = mmap.mmap(file.fileno(), nbytes, access=mmap.ACCESS_READ, offset=offset)
    return np.frombuffer(memory, dtype).reshape(shape)


def _identity(path: Path) -> str:
    status = path.stat()
    return f"{status.st_dev}:{status.st_ino}:{status.st_size}"


def _load(name: str, identity: str, offset: str) -> Any:
    """Return what another process has dumped; raise OSError if its file is out of reach."""
    if _identity(Path(name)) != identity:  # each container numbers its processes anew
        raise FileNotFoundError(name)
    with Path(name).open("rb") as file:

        class Unpickler(pickle.Unpickler):
            def persistent_load(self, pid: Any) -> Any:
                return _map(file, *pid)

        file.seek(int(offset))
        return Unpickler(file).load()


def once_per_node(comm: Communicator, make: Callable[[Store], _T]) -> _T:
    """Return what `make` returns on the first rank of this node, with shared arrays; collective.

    A rank that cannot reach that memory calls `make` itself. Errors are raised on all ranks.
    """
    with Store() as store:
        address = ""
        with comm.raise_on_all_ranks():
            if comm.node_rank == 0:
                offset = store.dump(make(store))
                path = Path(f"/proc/{os.getpid()}/fd/{store.file.fileno()}")
                address = f"{path} {_identity(path)} {offset}"
        address = comm.gather_texts(address)[comm.node_ranks[0]]
        with comm.raise_on_all_ranks():  # also keeps the file open until all have mapped it
            try:
                found: _T = _load(*address.split())
            except OSError:
                found = make(store)
        return found
