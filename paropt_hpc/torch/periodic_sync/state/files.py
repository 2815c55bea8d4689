"""Files of ``torch.save``, which are read without running code."""

import io
import os
import pickle
from pathlib import Path
from typing import IO, Any

import numpy as np
import torch

from paropt_hpc.errors import DataError
from paropt_hpc.runs.file_errors import raising_os_errors, retrying

# NumPy's numbers, which schedules often leave in an optimizer; they run no code.
_NUMPY: list[Any] = [
    np.float64().__reduce__()[0],
    np.empty(0).__reduce__()[0],
    np.ndarray,
    np.dtype,
    *(type(np.dtype(letter)) for letter in "?bBhHiIlLefd"),
]


def write(path: Path, content: object) -> None:
    """Write a new file; raise OSError for the file system, and DataError for the content."""
    with raising_os_errors(), path.open("wb") as file:
        torch.save(content, file)
        file.flush()
        os.fsync(file.fileno())
    read(path)  # a state that cannot be loaded must not replace one that can


def read(path: Path) -> Any:
    """Return the content of a file, with its tensors mapped."""

    def attempt() -> Any:
        with raising_os_errors():
            return loaded(path, mmap=True)

    try:
        return retrying(attempt, path)
    except FileNotFoundError:
        raise DataError(
            f"{path} is missing; to resume on other nodes, all must share the folder"
        ) from None
    except (OSError, RuntimeError, pickle.UnpicklingError) as error:
        raise DataError(f"cannot read {path}: {error}") from None


def loaded(source: Path | IO[bytes], *, mmap: bool = False) -> Any:
    """Return what ``torch.load`` does, but only tensors and plain values, on the host."""
    with torch.serialization.safe_globals(_NUMPY):
        return torch.load(source, "cpu", weights_only=True, mmap=mmap)


def round_trip(state: object) -> None:
    """Write and read a small state in memory; raise what a checkpoint of it would."""
    torch.save(state, file := io.BytesIO())
    loaded(io.BytesIO(file.getvalue()))
