"""Recognizes a file of a checkpoint by its content, where no manifest lists it; local.

A file of PyTorch's format begins with its pickle, which is only searched, and never loaded.
"""

import re
import zipfile
from pathlib import Path

from paropt_hpc.runs.file_errors import MISSING, is_file, raising_os_errors, retrying
from paropt_hpc.runs.npz import MARK
from paropt_hpc.runs.overwrite_check import head

_FROZEN = re.compile(rb"PK.*?\x80\x02}q\0\(?X\x18\0\0\0[0-9a-f]{24}q\x01", re.DOTALL)
_KEYS_OF_A_RECORD = b"roles", b"apart", b"common"


def is_part(path: Path) -> bool:
    """Return whether it is a file that a rank or an island has saved."""
    if path.suffix == ".npz":
        return bool(MARK.match(_head(path)))
    return path.suffix == ".pt" and is_file(path) and retrying(lambda: _is_record(path), path)


def is_frozen(path: Path) -> bool:
    """Return whether it is a file of frozen tensors, or the beginning of one."""
    return bool(_FROZEN.match(_head(path)))


def _head(path: Path) -> bytes:
    try:
        return head(path)
    except MISSING:
        return b""


def _is_record(path: Path) -> bool:
    try:
        with raising_os_errors(), zipfile.ZipFile(path) as archive:
            pickles = [name for name in archive.namelist() if name.endswith("/data.pkl")]
            content = archive.read(pickles[0]) if pickles else b""
    except (zipfile.BadZipFile, *MISSING):
        return False
    return all(b"X%c\0\0\0%s" % (len(key), key) in content for key in _KEYS_OF_A_RECORD)
