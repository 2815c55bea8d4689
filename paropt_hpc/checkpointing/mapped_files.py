"""The files of a checkpoint, mapped or held open, so that they stay readable once removed."""

import mmap
import os
import resource
import sys
from collections.abc import Container
from contextlib import suppress
from functools import partial
from io import BufferedReader
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

import numpy as np

from paropt_hpc.averaging.arrays.leaves import is_jax, is_tensor
from paropt_hpc.checkpointing.pytree import Node
from paropt_hpc.checkpointing.rank_files import OpenFiles, RankFiles
from paropt_hpc.checkpointing.serialize import is_key
from paropt_hpc.kernels.arrays import Array

_MIN_BYTES = 1 << 16  # a shorter array is not worth a descriptor
_MAX_MAPPINGS = 1 << 15  # half of Linux's default limit, since malloc needs them too


class MappedFiles(RankFiles):
    """Maps long arrays copy-on-write, and reads those that it cannot map; local.

    Each use of an array has a mapping of its own, so a write reaches neither the file nor the next
    use. A mapping holds a descriptor, and ends with the last view of it.
    """

    def __init__(self, folder: Path, files: OpenFiles, revisited: Container[int]) -> None:
        super().__init__(folder, files, revisited)
        self._mappings: WeakValueDictionary[int, mmap.mmap] = WeakValueDictionary()  # by address
        self._copies: dict[int, Any] = {}  # by the id of a mapped array, which may stand twice

    def unmapped(self, tree: Node) -> Any:
        """Return the value of a tree, with copies in place of the views of our mappings."""
        mapped = [node for node in tree.leaves() if self._is_mapped(node.value)]
        for node in mapped:
            if id(node.value) not in self._copies:
                self._copies[id(node.value)] = _copy(node.value)
        return tree.replaced({node.name: self._copies[id(node.value)] for node in mapped})

    def _entries(self, file: BufferedReader, count: int, dtype: np.dtype[Any]) -> Array:
        nbytes = count * dtype.itemsize
        # Compiled code expects aligned entries, which files before version 3 have only by chance.
        if nbytes >= _MIN_BYTES and file.tell() % dtype.alignment == 0:
            with suppress(OSError, ValueError):  # the file system or a limit refuses
                if _has_room(file):
                    return self._map(file, nbytes).view(dtype)
        return super()._entries(file, count, dtype)

    def _map(self, file: BufferedReader, nbytes: int) -> Array:
        skipped = file.tell() % mmap.ALLOCATIONGRANULARITY
        mapping = mmap.mmap(
            file.fileno(), skipped + nbytes, access=mmap.ACCESS_COPY, offset=file.tell() - skipped
        )
        content = np.frombuffer(mapping, np.uint8)
        self._mappings[_address(content)] = mapping
        return content[skipped:]

    def _is_mapped(self, value: Any) -> bool:
        address = _address(value)
        return any(0 <= address - first <= len(one) for first, one in self._mappings.items())


def _has_room(file: BufferedReader) -> bool:
    """Return whether a mapping would leave a quarter of the descriptors to the program."""
    lowest_free = os.dup(file.fileno())
    os.close(lowest_free)
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    is_spare = limit == resource.RLIM_INFINITY or lowest_free < 3 * limit // 4
    return is_spare and lowest_free < _MAX_MAPPINGS


def _address(value: Any) -> int:
    """Return an address in the memory of an array; 0 for what cannot be a view of a mapping."""
    if is_tensor(value):
        return int(value.untyped_storage().data_ptr())
    if is_jax(value):  # on the CPU it adopts aligned memory
        value = sys.modules["jax"].random.key_data(value) if is_key(value) else value
        return int(value.addressable_data(0).unsafe_buffer_pointer())
    if isinstance(value, np.void):  # one record is a view too
        value = value.base
    return int(value.__array_interface__["data"][0]) if isinstance(value, np.ndarray) else 0


def _copy(value: Any) -> Any:
    if not is_tensor(value):
        return value.copy(order="K") if isinstance(value, np.ndarray) else value.copy()
    if isinstance(value, sys.modules["torch"].nn.Parameter):  # a module may refer to this object
        value.data = value.detach().clone()
        return value
    return value.detach().clone().requires_grad_(value.requires_grad)


class HeldFiles(RankFiles):
    """Opens the files of all ranks at once, and closes them when it is collected; local."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, OpenFiles(), revisited=())
        for rank in range(_room_for(self.run().ranks)):
            self._reading(path := self._path(rank), partial(self._files.pin, path))


def _room_for(files: int) -> int:
    """Return how many may stay open. The usual soft limit is less than a large job has ranks."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or files <= soft // 4:
        return files
    raised = soft + files if hard == resource.RLIM_INFINITY else min(soft + files, hard)
    with suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (raised, hard))
    return min(files, resource.getrlimit(resource.RLIMIT_NOFILE)[0] - soft // 2)
