"""IDX files, the format of MNIST."""

from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.errors import DataError
from paropt_hpc.train.data.dataset import Samples, flat
from paropt_hpc.train.data.files import opened

# IDX type codes (third byte of the magic number), big-endian.
IDX_TYPES = {0x08: "u1", 0x09: "i1", 0x0B: ">i2", 0x0C: ">i4", 0x0D: ">f4", 0x0E: ">f8"}


def read_idx(images: str | Path, labels: str | Path) -> Samples:
    """Return flattened images (samples, features) and labels (samples,) of two IDX files."""
    return flat(images, read_idx_array(images)), read_idx_array(labels)


def read_idx_array(path: str | Path) -> NDArray[Any]:
    """Return the array of one file."""
    with opened(path) as file:
        content = file.read()
    if len(content) < 4 or content[:2] != b"\0\0" or content[2] not in IDX_TYPES:
        raise DataError(f"{path} is not an IDX file: it starts with {content[:4].hex()!r}")
    dtype, axes = np.dtype(IDX_TYPES[content[2]]), content[3]
    start = 4 + 4 * axes
    shape = np.frombuffer(content[4:start].ljust(4 * axes, b"\0"), ">u4").astype(int)
    expected = start + int(shape.prod()) * dtype.itemsize
    if len(content) != expected:
        raise DataError(
            f"{path} has {len(content)} bytes, its header of shape {tuple(map(int, shape))} "
            f"asks for {expected}; the file is truncated or damaged, fetch it again"
        )
    return np.frombuffer(content, dtype, offset=start).reshape(shape)
