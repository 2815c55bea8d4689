"""NumPy's files of one array, which stay on disk."""

from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.errors import DataError
from paropt_hpc.train.data.files import existing
from paropt_hpc.train.data.samples import Samples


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
