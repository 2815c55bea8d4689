"""Labels: classes or quantities, their numbers, and the split into training and test."""

import logging
import math
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.text_decoding import decode
from paropt_hpc.errors import DataError
from paropt_hpc.kernels import rng
from paropt_hpc.train.data.config import DataConfig
from paropt_hpc.train.data.files import TABLES

_log = logging.getLogger(__name__)

# Larger labels are an error unless data.classes allows them.
MAX_CLASSES = 100_000


class Labels(NamedTuple):
    """Labels as models take them; see `Dataset`."""

    train: NDArray[Any]
    test: NDArray[Any]
    classes: int
    names: NDArray[Any] | None = None
    target: tuple[float, float] | None = None


def checked_labels(config: DataConfig, source: str, y: NDArray[Any], samples: int) -> NDArray[Any]:
    """Return one finite number, truth value or text for each sample, or raise DataError."""
    y = y[:, 0] if y.shape[1:] == (1,) else y
    if y.shape != (samples,):
        raise DataError(
            f"{source}: every sample needs one label, got {samples} samples and labels of shape "
            f"{y.shape}" + ("; of one-hot labels take argmax(axis=1)" if y.ndim == 2 else "")
        )
    if y.dtype.kind in "OS":
        y = _decoded(config, source, y)
    if y.dtype.kind not in "biufU":
        raise DataError(f"{source}: labels must be numbers or text, got dtype {y.dtype}")
    if y.dtype.kind == "f" and not np.isfinite(y).all():
        row = np.isfinite(y).argmin()
        raise DataError(f"{source}: the label of row {row} (counted from 0) is {y[row]}; remove it")
    return y


def _decoded(config: DataConfig, source: str, y: NDArray[Any]) -> NDArray[Any]:
    if config.rules:
        from paropt_hpc._stored.text_encodings import decoded_labels

        return decoded_labels(y)
    texts = {
        one: decode(one, f"the labels of {source}", "utf-8", line=row)
        for one, row in {v: row for row, v in enumerate(y, 1) if isinstance(v, bytes)}.items()
    }
    return np.array([texts[one] if isinstance(one, bytes) else one for one in y])


def is_regression(config: DataConfig, y: NDArray[Any]) -> bool:
    """Return whether the labels of arrays are quantities; raise DataError if that is in doubt."""
    if y.dtype.kind in "Ub":
        if config.task == "regression":
            raise DataError(
                f"data.task = 'regression' needs numbers, got the label {y[0].item()!r}"
            )
        return False
    if config.task or config.classes:
        return config.task == "regression"
    if (y != np.floor(y)).any():
        return True
    names = np.unique(y).astype(float)
    span = names[-1] - names[0] + 1
    if names.size > 20 and span > 1.1 * names.size and len(y) < 5 * names.size:
        raise DataError(
            f"{config.source}: {len(y):,} samples have {names.size:,} different labels, which "
            "leaves no test samples for most classes; set data.task = 'regression' if they are "
            "quantities, else 'classification'"
        )
    return False


def split(
    config: DataConfig, y: NDArray[Any], seed: int, regression: bool
) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Return the rows for training and for testing: a random share, of every class if any."""
    order = rng.philox(seed, "split").permutation(len(y))
    groups = [order]
    if not regression:
        order = order[np.argsort(y[order], kind="stable")]
        ordered = y[order]
        groups = np.split(order, np.flatnonzero(ordered[1:] != ordered[:-1]) + 1)
    is_test = np.zeros(len(y), bool)
    for members in groups:
        is_test[members[: round(config.test_fraction * members.size)]] = True
    # Programs train on all their arrays by a tiny fraction; labels that never recur are a mistake.
    meant = not regression and config.format not in TABLES and len(y) >= 2 * len(groups)
    if meant and not is_test.any():
        text = "%s: data.test_fraction = %g leaves no test samples, so there is no test accuracy"
        _log.warning(text, config.source, config.test_fraction)
    elif is_test.all() or not is_test.any():
        raise DataError(
            f"{config.source}: data.test_fraction = {config.test_fraction} of {len(y):,} samples "
            + ("" if regression else f"in {len(groups):,} classes ")
            + f"leaves no {'training' if is_test.all() else 'test'} samples; change it or add rows"
            + ("" if regression else ", or set data.task = 'regression' for quantities")
        )
    return np.flatnonzero(~is_test), np.flatnonzero(is_test)


def encode_labels(
    config: DataConfig, y: NDArray[Any], y_test: NDArray[Any], regression: bool, dtype: str
) -> Labels:
    """Standardise quantities, or map classes to 0 .. classes-1.

    Whole numbers from 0 on stay as they are, unless those of a LIBSVM file start above 0. All other
    labels are numbered in ascending order.
    """
    if (y.dtype.kind == "U") != (y_test.dtype.kind == "U"):
        raise DataError("the labels of data.train and data.test must both be text, or both numbers")
    if regression:
        y, y_test = y.astype(np.float64, copy=False), y_test.astype(np.float64, copy=False)
        # In this unit the squares of 1e-200 and 1e200 exist; a power of two changes no digit.
        unit = math.ldexp(1, math.frexp(max(y.max(), -y.min()))[1] - 1)
        scaled = y / unit
        mean, deviation = float(scaled.mean()) * unit, float(scaled.std()) * unit or 1.0
        y, y_test = (((part - mean) / deviation).astype(dtype) for part in (y, y_test))
        return Labels(y, y_test, 1, target=(mean, deviation))
    names = np.unique(y)
    counts = y.dtype.kind in "iuf" and names[0] >= 0 and not (names % 1).any()
    if not counts or (config.format == "libsvm" and names[0] != 0):
        classes = config.classes or names.size
        if classes > names.size:
            raise DataError(
                f"data.classes is {classes}, but the training part has {names.size} labels, which "
                "are numbered because they do not start at 0; leave data.classes out"
            )
        _check_labels(y, np.isin(y, names[:classes]), names[:classes])
        _check_labels(y_test, np.isin(y_test, names), names)
        return Labels(np.searchsorted(names, y), np.searchsorted(names, y_test), classes, names)
    classes = config.classes or min(int(names[-1]) + 1, MAX_CLASSES)
    for part in (y, y_test):
        _check_labels(
            part, (part >= 0) & (part < classes) & (part % 1 == 0), np.array([0, classes - 1])
        )
    return Labels(y.astype(np.int64), y_test.astype(np.int64), classes, np.arange(classes))


def _check_labels(y: NDArray[Any], valid: NDArray[np.bool_], names: NDArray[Any]) -> None:
    if not valid.all():
        raise DataError(
            f"label {_shown(y[~valid][0])} is out of range: labels are {_shown(names[0])} to "
            f"{_shown(names[-1])} according to data.classes or the training part; "
            "set data.classes or check the labels"
        )


def _shown(label: Any) -> str:
    return f"{label:.15g}" if isinstance(label, float | np.floating) else str(label)


def listed(items: Any, most: int = 8) -> str:
    """Return the first of some names or labels, for a message of one line."""
    text = ", ".join(" ".join(_shown(item).split())[:60] for item in items[:most])
    return text + (f" and {len(items) - most:,} more" if len(items) > most else "")


def describe_task(labels: Labels) -> str:
    """Return the task in a few words."""
    if labels.target is not None:
        return "regression"
    return f"classification into {labels.classes:,} classes ({listed(labels.names, 5)})"
