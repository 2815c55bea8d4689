"""NumPy's files: ``.npy`` with one array, which stays on disk, and ``.npz`` archives."""

import zipfile
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.errors import ConfigError, DataError
from paropt_hpc.runs.memory_check import check_memory
from paropt_hpc.train.data.dataset import Samples, flat
from paropt_hpc.train.data.files import existing
from paropt_hpc.train.ragged import Ragged

# In lower case and without underscores, the preferred one first.
_NAMES = {
    "x": ("x", "data", "features", "images", "inputs", "arr0"),
    "y": ("y", "target", "targets", "labels", "label", "arr1"),
}


def open_npy(path: str | Path) -> NDArray[Any]:
    """Map the array of an .npy file into memory, which reads rows when they are used; local."""
    file = existing(path)
    try:
        return np.lib.format.open_memmap(file, mode="r")
    except (OSError, EOFError, ValueError) as error:
        raise DataError(f"{path} is not a complete .npy file: {error}") from None


def read_npy(samples: str | Path, labels: str | Path) -> Samples:
    """Map samples, shape (samples, ...), and read labels, shape (samples,), of .npy files."""
    x = open_npy(samples)
    if x.ndim < 2:
        raise DataError(f"{samples}: samples must have at least 2 axes, got shape {x.shape}")
    return x, np.array(open_npy(labels))


def read_npz_parts(path: str | Path) -> tuple[Samples, Samples | None]:
    """Return the training part, and the test part of a file with ``x_train`` and ``x_test``.

    Instead of ``x`` it may have ``values`` (tokens,) and ``offsets`` (samples + 1,): then the
    samples are sequences of tokens, a `Ragged`.
    """
    with _opened(path) as file:
        parts = ("", "train", "test")
        first = _samples(path, file, parts), _array(path, file, "y", parts)
        if _name(file, "x", [""]) or not all(_name(file, "x", [part]) for part in parts[1:]):
            return first, None
        return first, (_samples(path, file, ["test"]), _array(path, file, "y", ["test"]))


def read_npz_samples(path: str | Path) -> Any:
    """Return the samples of a file that need not have labels; of two parts, the test part."""
    with _opened(path) as file:
        return _samples(path, file, ("", "test", "train"))


@contextmanager
def _opened(path: str | Path) -> Iterator[Any]:
    try:
        with existing(path).open("rb") as raw:
            if raw.read(6) == b"\x93NUMPY":
                raise DataError(
                    f"{path} is an .npy file of one array, not an .npz file; set data.format = "
                    "'npy', and name the file of its labels in data.train_labels"
                )
            with np.lib.npyio.NpzFile(raw) as file:
                yield file
    except (DataError, ConfigError):
        raise
    except (OSError, EOFError, ValueError, zipfile.BadZipFile, zlib.error) as error:
        if "allow_pickle" in str(error):
            raise DataError(
                f"{path} holds Python objects, which are unsafe to load; save text as "
                "y.astype(str), and numbers as x.astype(float)"
            ) from None
        raise DataError(f"{path} is not a complete .npz file: {error}") from None


def _samples(path: str | Path, file: Any, parts: Sequence[str]) -> Any:
    if {"values", "offsets"} <= {*file.files}:
        return Ragged(file["values"], file["offsets"])
    return flat(path, _array(path, file, "x", parts))


def _name(file: Any, kind: str, parts: Sequence[str]) -> str | None:
    names = {name.lower().replace("_", ""): name for name in sorted(file.files)}
    usual = (n for part in parts for word in _NAMES[kind] for n in (word + part, part + word))
    return next((names[name] for name in usual if name in names), None)


def _array(path: str | Path, file: Any, kind: str, parts: Sequence[str]) -> Any:
    name = _name(file, kind, parts)
    if name is None:
        raise DataError(
            f"{path} has no array {kind!r}; it needs x (samples, features) "
            f"and y (samples,), and has {', '.join(file.files) or 'none'}"
        )
    size = file.zip.infolist()[file.files.index(name)].file_size
    check_memory(size, f"array {name!r} of {path}", "save it as .npy or HDF5, which stay on disk")
    return file[name]
