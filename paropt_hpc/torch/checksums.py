"""Verifies the checksums that ``torch.save`` writes, and ``torch.load`` ignores."""

import errno
import io
import struct
import zipfile
import zlib
from pathlib import Path
from typing import NamedTuple

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import DataError, FileSystemError
from paropt_hpc.runs.checksums import SLOW_DISK
from paropt_hpc.runs.file_errors import exists, raising_os_errors, retrying, status

_BLOCK = 1 << 20  # bytes
# What `zipfile` raises, depending on the field that is damaged.
_DAMAGE = zipfile.BadZipFile, zlib.error, struct.error, EOFError, OSError, RuntimeError, ValueError


class Archive(NamedTuple):
    """The output of one ``torch.save``: a file, or a range of it."""

    path: Path
    offset: int = 0
    length: int | None = None

    def verify(self) -> None:
        """Raise DataError if it is damaged, and FileNotFoundError if it is missing."""
        try:
            retrying(self._read, self.path)
        except (FileNotFoundError, FileSystemError):
            raise
        except _DAMAGE as error:
            raise DataError(
                f"cannot read {self.path}: {error}; if it is damaged, restore it from a backup, or "
                "use another folder"
            ) from None

    def _read(self) -> None:
        try:
            with raising_os_errors(), self.path.open("rb") as file:
                file.seek(self.offset)
                content = file if self.length is None else io.BytesIO(file.read(self.length))
                with zipfile.ZipFile(content) as archive:
                    _read_through(archive)
        except OSError as error:
            if error.errno == errno.EINVAL:  # a damaged offset leads before the file's beginning
                raise zipfile.BadZipFile("it is truncated, or has a wrong offset") from None
            raise


def _read_through(archive: zipfile.ZipFile) -> None:
    members = archive.infolist()
    if not any(member.CRC for member in members):  # written after `set_crc32_options(False)`
        return
    for member in members:
        with archive.open(member) as content:
            while content.read(_BLOCK):
                pass


def verify_together(comm: Communicator, files: list[list[Archive]]) -> None:
    """Divide the files among the ranks, and raise DataError on all if one is damaged."""
    own = range(comm.rank, len(files), comm.size)
    unseen = np.zeros(len(files))
    with comm.raise_on_all_ranks():
        unseen[[number for number in own if not exists(files[number][0].path)]] = 1
    # The nodes need not share the folder. A file that its rank lacks is left to those that have it.
    numbers = [*own, *np.flatnonzero(comm.allreduce(unseen))]
    with comm.raise_on_all_ranks():
        found = [(files[number], status(files[number][0].path)) for number in numbers]
    visible = [archives for archives, one in found if one]
    nbytes = sum(one.st_size for _, one in found if one)
    with comm.patience(comm.gather_scalars(nbytes).max() / SLOW_DISK), comm.raise_on_all_ranks():
        for archives in visible:
            for archive in archives:
                archive.verify()
