"""Opens data files, packed or not, and tells their format."""

import bz2
import codecs
import gzip
import io
import lzma
import re
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any, BinaryIO

from paropt_hpc._util import nfs
from paropt_hpc._util.affinity import loading_openmp
from paropt_hpc.errors import DataError, install_hint
from paropt_hpc.runs.memory_check import holding

TABLES = ("csv", "tsv", "parquet", "xlsx")
ON_DISK = "use fewer rows, or save them as .npy or HDF5, which stay on disk"

_PACKERS: dict[bytes, Any] = {rb"\x1f\x8b": gzip, rb"BZh[1-9]": bz2, rb"\xfd7zXZ": lzma}
_MAGIC = {
    rb"PAR1\x15": "parquet",
    rb"\x93NUMPY": "npy",
    rb"\x89HDF": "hdf5",
    rb"\xd0\xcf\x11\xe0": "xlsx",
    rb"\0\0[\x08-\x0e]": "idx",
}
_SUFFIXES = {".h5": "hdf5", ".hdf5": "hdf5", ".svm": "libsvm"}
_SUFFIXES |= {f".{name}": name for name in ("csv", "tsv", "parquet", "npz", "npy", "libsvm")}
# Comments and samples without features may precede the first pair.
_LIBSVM = re.compile(rb"(?>#.*+\n|[-+.\deE]*+\s++)*+(?:qid|\d+):")


def require(module: str, package: str, purpose: str) -> Any:
    """Import an optional library, or raise DataError with the command that installs it."""
    try:
        with loading_openmp():  # scikit-learn does
            return import_module(module)
    except ImportError:
        raise DataError(
            f"{purpose} needs {package}, which is not installed; {install_hint(package)}"
        ) from None


def existing(path: str | Path) -> Path:
    """Return the path of a file, or raise DataError."""
    file = Path(path).expanduser()
    nfs.refresh(file)
    if not file.is_file():
        raise DataError(f"there is no file {path} (looked from {Path.cwd()})")
    return file


def _packer(path: str | Path) -> Any:
    try:
        with existing(path).open("rb") as file:
            start = file.read(8)
    except OSError as error:
        raise DataError(f"cannot read {path}: {error.strerror}") from None
    return next((module for magic, module in _PACKERS.items() if re.match(magic, start)), None)


def is_packed(path: str | Path) -> bool:
    """Return whether a file is compressed by gzip, bzip2 or xz."""
    return _packer(path) is not None


@contextmanager
def opened(path: str | Path) -> Iterator[BinaryIO]:
    """Open a file, decompressed if it is packed; damage raises DataError."""
    try:
        with holding(path, ON_DISK), (_packer(path) or io).open(existing(path), "rb") as file:
            yield file
    except (OSError, EOFError, zlib.error, lzma.LZMAError) as error:
        raise DataError(f"{path} is truncated or damaged: {error}; fetch it again") from None


def detect_format(path: str | Path) -> str:
    """Return the ``data.format`` of a file: by its first bytes, else by its name."""
    with opened(path) as file:
        start = file.read(1 << 16).removeprefix(codecs.BOM_UTF8)
    if not start:
        raise DataError(f"{path} is empty")
    if start.startswith(b"PK\x03\x04"):
        return _archive_format(path)
    for magic, name in _MAGIC.items():
        if re.match(magic, start):
            return name
    return _SUFFIXES.get(Path(path).suffix.lower(), "libsvm" if _LIBSVM.match(start) else "csv")


def is_data_file(path: Path) -> bool:
    """Return whether a file holds data rather than settings, which may have any name."""
    suffix = path.suffix.lower()
    if suffix in (*_SUFFIXES, ".xlsx", ".gz", ".bz2", ".xz"):
        return True
    if suffix == ".toml" or not (nfs.exists(path) and path.is_file()):
        return False
    with opened(path) as file:
        text = file.read(1 << 16).replace(b"\0", b"").lstrip(b"\xef\xbb\xbf\xff\xfe")
    if not text.strip():  # empty settings are valid, but a failed export must not pass for them
        return suffix not in ("", ".cfg", ".conf")
    return not re.match(rb"(?>\s|#.*+)*+(?:$|\[|(?!sep=)[\w.\"' -]+=)", text)


def _archive_format(path: str | Path) -> str:
    try:
        with zipfile.ZipFile(existing(path)) as archive:
            names = archive.namelist()
    except zipfile.BadZipFile:
        raise DataError(f"{path} is truncated or damaged; fetch or save it again") from None
    if any(name.endswith(".npy") for name in names):
        return "npz"
    if {"[Content_Types].xml", "content.xml"} & {*names}:
        return "xlsx"
    raise DataError(f"{path} is a ZIP archive of {', '.join(names[:3])}; unpack it")
