"""HDF5 files, which stay on disk."""

import errno
from pathlib import Path
from typing import Any

from numpy.typing import NDArray

from paropt_hpc.errors import DataError
from paropt_hpc.train.data.files import existing, require


def open_hdf5(path: str | Path) -> tuple[Any, NDArray[Any]]:
    """Open the data sets ``x`` (samples, ...) and ``y`` (samples,) of an HDF5 file; local.

    Returns
    -------
    x : h5py.Dataset
        Stays on the disk; rows are read when they are used.
    y : ndarray, shape (samples,)
    """
    file = _open(path, {"x", "y"})
    return file["x"], file["y"][:]


def open_hdf5_samples(path: str | Path) -> Any:
    """Open the data set ``x`` of a file that need not have labels."""
    return _open(path, {"x"})["x"]


def _open(path: str | Path, needed: set[str]) -> Any:
    h5py = require("h5py", "h5py", "HDF5")
    try:
        file = h5py.File(existing(path), "r")
    except OSError as error:
        raise DataError(f"{path} {_fault(error)}") from None
    missing = needed - set(file)
    if missing:
        raise DataError(
            f"{path} has no data set {min(missing)!r}; it needs x (samples, ...) and y (samples,), "
            f"and has {', '.join(file) or 'none'}"
        )
    return file


def _fault(error: OSError) -> str:
    if "unable to lock" not in str(error).lower():
        return f"is not a complete HDF5 file: {error}"
    remedy = "set HDF5_USE_FILE_LOCKING=FALSE"
    if error.errno == errno.EAGAIN:
        return (
            f"is locked: {error}; wait until the program that writes it has closed it, or {remedy}"
        )
    return f"cannot be locked: {error}; if its file system has no locks, {remedy}"
