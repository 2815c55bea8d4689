"""Checksums of a training's data files, which tell changed data from those of a stored run."""

import os
import platform
import zlib
from collections.abc import Mapping
from pathlib import Path

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import DataError
from paropt_hpc.runs import check_agreement
from paropt_hpc.runs.file_errors import retrying
from paropt_hpc.runs.file_waits import waiting_for_files
from paropt_hpc.train.data.config import DataConfig
from paropt_hpc.train.data.files import existing

#: By the name of the setting, such as ``data.train``.
Checksums = dict[str, str]

# Stored checksums depend on these. Of a larger file, evenly spaced blocks are read.
_BLOCK, _MAX_BLOCKS = 1 << 20, 1024


def data_files(config: DataConfig) -> dict[str, str]:
    """Return the files that are read, by the name of their setting."""
    keys = ("train", "train_labels", "test", "test_labels") if config.files else ()
    named = {f"data.{key}": getattr(config, key) for key in keys}
    idle = {f"data.{key}" for key in config.without_effect(dict(config))}
    return {name: path for name, path in named.items() if path and name not in idle}


def checksum(path: Path) -> str:
    """Return the size and the CRC-32 of a file; local."""

    def read() -> str:
        crc = 0
        with path.open("rb") as file:
            size = os.fstat(file.fileno()).st_size
            for start in _block_starts(size):
                file.seek(start)
                crc = zlib.crc32(file.read(_BLOCK), crc)
        return f"{size}-{crc:08x}"

    return retrying(read, path)


def agreed_checksums(comm: Communicator, config: DataConfig) -> Checksums:
    """Return the checksums, and raise unless all ranks have the same; collective.

    Of the ranks of a host that see one file, only the first reads it.
    """
    found = {}
    with comm.raise_on_all_ranks():
        files = data_files(config.with_format())
    for name, text in files.items():
        with waiting_for_files(comm, text):
            with comm.raise_on_all_ranks():
                path = existing(text)
                status = retrying(path.stat, path)
            places = comm.gather_texts(f"{platform.node()} {status.st_dev} {status.st_ino}")
            reader = places.index(places[comm.rank])
            with comm.raise_on_all_ranks():
                own = checksum(path) if reader == comm.rank else ""
            found[name] = comm.gather_texts(own)[reader]
    check_agreement(comm, {f"{name} (size and checksum)": one for name, one in found.items()})
    return found


def check_unchanged(
    stored: Mapping[str, str], now: Checksums, config: DataConfig, run: Path
) -> None:
    """Raise DataError if a file differs from what a run has stored; older runs have stored none."""
    for name, path in data_files(config).items():
        if name in stored and name in now and stored[name] != now[name]:
            raise DataError(
                f"{name}, {path}, has changed since {run} was trained on it: its size and checksum "
                f"were {stored[name]} and are {now[name]}; restore the file, or train in another "
                "folder"
            )


def _block_starts(size: int) -> list[int]:
    if size <= _BLOCK * _MAX_BLOCKS:
        return list(range(0, size, _BLOCK))
    return [(size - _BLOCK) * i // (_MAX_BLOCKS - 1) for i in range(_MAX_BLOCKS)]
