"""Writes a file for `numpy.load`, and computes its checksum on the way.

`zipfile` takes longer for a small member than the disk does, and returns to each header after the
content, so the file would have to be read again for its checksum. The records are those of
PKWARE's APPNOTE.TXT, section 4.3, uncompressed and always with the 64-bit sizes of Zip64.
"""

import os
import re
import struct
import zlib
from collections.abc import Iterable
from functools import lru_cache
from io import BytesIO
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np

from paropt_hpc.kernels import backend
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.runs.checksums import Facts

_BLOCK = 1 << 20  # bytes that stay in the cache between their checksum and their copy
_ALIGNMENT = np.lib.format.ARRAY_ALIGN  # of the entries, so that they can be mapped
_ZIP64 = 45  # the version of the format that a reader needs
_ELSEWHERE = 0xFFFFFFFF  # in place of a number that a record of Zip64 has
# From the version to the length of the name, as a member's two headers have it.
_COMMON = struct.Struct("<5H3LH")
_LOCAL_EXTRA = struct.Struct("<2H2Q3H")  # the sizes, and the padding of zipalign
_LOCAL_BYTES = 4 + _COMMON.size + 2 + _LOCAL_EXTRA.size  # without the name and that padding
#: how a file of ours begins: no other writer of arrays has both of these extra fields
MARK = re.compile(rb"PK\x03\x04.{26}.*?\.npy\x01\0\x10\0.{16}\x35\xd9", re.DOTALL)
_CENTRAL_REST = struct.Struct("<4H2L")
_CENTRAL_EXTRA = struct.Struct("<2H3Q")


class FortranArray(np.ndarray[Any, Any]):
    """Marks an array that is stored in Fortran order. All others are stored in C order."""


def write_npz(path: Path, arrays: Iterable[tuple[str, Any]]) -> Facts:
    """Write arrays and numbers under their names, and flush them to the disk."""
    with path.open("wb", buffering=_BLOCK) as file:
        archive = _Archive(file)
        for name, value in arrays:
            archive.add(f"{name}.npy".encode(), value)
        archive.finish()
        file.flush()
        os.fsync(file.fileno())
    return {"bytes": archive.size, "crc32": archive.crc}


class _Archive:
    """Appends to a file, of which it keeps the `size` and the `crc`."""

    def __init__(self, file: BinaryIO) -> None:
        self.size = 0
        self.crc = 0
        self._file = file
        self._directory: list[bytes] = []
        self._crc32 = backend.implementation().crc32  # several times as fast as zlib's

    def add(self, name: bytes, value: Any) -> None:
        is_fortran = isinstance(value, FortranArray)
        array = np.ascontiguousarray(value.T if is_fortran else value)
        header = _npy_header(array.dtype, np.shape(value), is_fortran)
        content = array.reshape(-1).view(np.uint8)
        size = len(header) + content.size
        crc = self._crc32(content, zlib.crc32(header))
        # The name is UTF-8, and the date 1980-01-01.
        common = _COMMON.pack(_ZIP64, 0x800, 0, 0, 0x21, crc, _ELSEWHERE, _ELSEWHERE, len(name))
        self._directory.append(_central_header(common, name, size, self.size))
        self._write(_local_header(common, name, size, self.size) + header)
        self._write_entries(content)

    def finish(self) -> None:
        if not self._directory:  # NumPy knows an empty archive only in this form
            self._write(b"PK\5\6" + bytes(18))
            return
        first, count = self.size, len(self._directory)
        self._write(b"".join(self._directory))
        directory = count, count, self.size - first, first
        self._write(
            struct.pack("<4sQ2H2L4Q", b"PK\6\6", 44, _ZIP64, _ZIP64, 0, 0, *directory)
            + struct.pack("<4sLQL", b"PK\6\7", 0, self.size, 1)
            + struct.pack("<4s4H2LH", b"PK\5\6", 0, 0, 0xFFFF, 0xFFFF, _ELSEWHERE, _ELSEWHERE, 0)
        )

    def _write(self, data: bytes) -> None:
        self.crc = zlib.crc32(data, self.crc)
        self.size += self._file.write(data)

    def _write_entries(self, content: Array) -> None:
        for first in range(0, content.size, _BLOCK):
            block = content[first : first + _BLOCK]
            self.crc = self._crc32(block, self.crc)
            self.size += self._file.write(block.data)


def _local_header(common: bytes, name: bytes, size: int, position: int) -> bytes:
    padding = -(position + _LOCAL_BYTES + len(name)) % _ALIGNMENT
    extra = _LOCAL_EXTRA.pack(1, 16, size, size, 0xD935, 2 + padding, _ALIGNMENT) + bytes(padding)
    return b"PK\3\4" + common + len(extra).to_bytes(2, "little") + name + extra


def _central_header(common: bytes, name: bytes, size: int, position: int) -> bytes:
    rest = _CENTRAL_REST.pack(_CENTRAL_EXTRA.size, 0, 0, 0, 0, _ELSEWHERE)
    extra = _CENTRAL_EXTRA.pack(1, 24, size, size, position)
    return b"PK\1\2" + _ZIP64.to_bytes(2, "little") + common + rest + name + extra


@lru_cache(1024)
def _npy_header(dtype: np.dtype[Any], shape: tuple[int, ...], is_fortran: bool) -> bytes:
    header = {"descr": np.lib.format.dtype_to_descr(dtype), "fortran_order": is_fortran}
    np.lib.format.write_array_header_1_0(file := BytesIO(), header | {"shape": shape})
    return file.getvalue()
