"""Makes a data set of arrays: checks, splits and scales them."""

import math
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.errors import DataError
from paropt_hpc.runs.memory_check import check_memory
from paropt_hpc.train.data import labels
from paropt_hpc.train.data.config import DataConfig
from paropt_hpc.train.data.dataset import Dataset, Samples, check_numbers
from paropt_hpc.train.data.rows import Rows, SparseMatrix
from paropt_hpc.train.data.scaling import UNSCALED, loses_digits, measure_precisely, measure_scale
from paropt_hpc.train.models import Batch
from paropt_hpc.train.ragged import Ragged, bucket_edges


def prepare(
    config: DataConfig, seed: int, dtype: str, train: Samples, test: Samples | None
) -> Dataset:
    """Return the data set of some samples; without `test`, a part of them is held out."""
    x = train[0]
    precise = dtype == "float32" and not isinstance(x, Ragged) and math.prod(x.shape) > 0
    precise = precise and not config.is_early and loses_digits(config.scale, x)
    read_as = "float64" if precise else dtype
    x, y = _checked(config, config.source, train, read_as)
    config.refuse("scale" if isinstance(x, Ragged) else "buckets", "samples of these lengths")
    regression = labels.is_regression(config, y)
    if test is None:
        rows, test_rows = labels.split(config, y, seed, regression)
        x, x_test = _part(x, rows, read_as), _part(x, test_rows, read_as)
        y, y_test = y[rows], y[test_rows]
    else:
        config.refuse("test_fraction", "data that have a test part")
        source = config.test or f"test part of {config.source}"
        x_test, y_test = _checked(config, source, test, read_as)
        x, x_test = _part(x, None, read_as), _part(x_test, None, read_as)
    _check_alike(x, x_test)
    encoded, scale = labels.encode_labels(config, y, y_test, regression, dtype), None
    if isinstance(x, Ragged):
        x, x_test = _bucketed(x, x_test, config.buckets)
    elif precise:
        scale = measure_precisely(config.scale, x if isinstance(x, Rows) else Rows(x))
        x, x_test = (_scaled_and_rounded(part, scale, dtype) for part in (x, x_test))
    else:
        scale = measure_scale(config.scale, x)
        _scale(x, scale)
        _scale(x_test, scale)
    line = (
        f"{config.source}: {len(y) + len(y_test):,} rows ({len(y_test):,} for testing), "
        f"{x.shape[1]:,} {'features' if scale else 'tokens'}; {labels.describe_task(encoded)}"
    )
    parts = Batch(x, encoded.train), Batch(x_test, encoded.test)
    return Dataset(*parts, encoded.classes, encoded.names, scale, encoded.target, description=line)


def _checked(config: DataConfig, source: str, samples: Samples, dtype: str) -> Samples:
    x, y = samples
    y = labels.checked_labels(config, source, y, len(x))
    if not math.prod(x.shape):
        raise DataError(f"{source} has no {'features' if len(x) else 'samples'}")
    # Unscaled data on disk starts without a pass over it.
    if config.scale != "none" or _in_memory(x) or isinstance(x, SparseMatrix):
        check_numbers(source, x, dtype)
    if _in_memory(x):
        nbytes = x.nbytes + x.size * np.dtype(dtype).itemsize
        check_memory(nbytes, f"{source} as {dtype}", "save it as .npy or HDF5, which stay on disk")
    return x, y


def _in_memory(x: Any) -> bool:
    return isinstance(x, np.ndarray) and not isinstance(x, np.memmap)


def _part(x: Any, rows: NDArray[np.int64] | None, dtype: str) -> Any:
    """Return a copy of some rows, or all; data that is not in memory is read later, by `Rows`."""
    if isinstance(x, Ragged):
        return x if rows is None else x.take(rows)
    if _in_memory(x):
        return x.astype(dtype) if rows is None else x[rows].astype(dtype, copy=False)
    return Rows(x, rows, dtype)


def _check_alike(x: Any, x_test: Any) -> None:
    if isinstance(x, Ragged) != isinstance(x_test, Ragged):
        raise DataError(
            "training and test samples must both have one length, or both have varying lengths"
        )
    if not isinstance(x, Ragged) and x.shape[1] != x_test.shape[1]:
        raise DataError(
            f"training samples have {x.shape[1]} features and test samples {x_test.shape[1]}; "
            "check data.train and data.test"
        )


def _bucketed(x: Ragged, x_test: Ragged, buckets: int) -> tuple[Ragged, Ragged]:
    """Pad both parts to the buckets of the training part, and give them the same token range."""
    edges, tokens = bucket_edges(x.lengths, buckets), max(x.shape[1], x_test.shape[1])
    parts = x.widened(tokens), x_test.widened(tokens)
    for part in parts:
        part.edges = edges
    return parts


def _scaled_and_rounded(x: Any, scale: tuple[Any, Any], dtype: str) -> Any:
    _scale(x, scale)
    if isinstance(x, Rows):
        x.dtype = np.dtype(dtype)
        return x
    return x.astype(dtype)


def _scale(x: Any, scale: tuple[Any, Any]) -> None:
    if isinstance(x, Rows):
        x.shift, x.factor = scale
    elif scale is not UNSCALED:
        x -= scale[0]
        x *= scale[1]
