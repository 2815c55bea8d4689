"""How well a model has learnt: on the test part, and beside a constant guess; exploding losses.

The summary gets ``baseline_accuracy`` (the most frequent class) or ``baseline_rmse`` (the mean),
and the classes that are ``never_predicted``, so that a useless model says so.
"""

import logging
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels.arrays import Array, to_host
from paropt_hpc.train.data import Dataset
from paropt_hpc.train.data.labels import listed
from paropt_hpc.train.models import Batch, Model, Source, one_output
from paropt_hpc.train.step import check_finite

_log = logging.getLogger(__name__)

MINIMIZED = ("loss", "test_rmse")  # the metrics for which lower is better
ROWS = 256  # samples that are evaluated at once
_MAX_ENTRIES = 2**24  # of a dense batch of them
_EXPLOSION = 3  # times the loss of an untrained model


def batches(data: Source, rows: NDArray[np.int64]) -> Iterator[Batch]:
    """Yield the samples of these rows, in batches of bounded memory."""
    count = int(np.clip(_MAX_ENTRIES // max(1, math.prod(data.shape[1:])), 1, ROWS))
    if count < ROWS and hasattr(data.take(rows[:1]).x, "nnz"):
        count = ROWS
    for first in range(0, rows.size, count):
        yield data.take(rows[first : first + count])


def spread_rows(data: Source, most: int) -> NDArray[np.int64]:
    """Return evenly spaced rows: the first ones of a sorted file are not typical."""
    n = data.shape[0]
    return np.linspace(0, n - 1, min(n, most), dtype=np.int64)


def regression_figures(
    comm: Communicator, model: Model, params: Array, part: Iterable[Batch], deviation: float
) -> dict[str, float]:
    """Return ``test_rmse``, in the units of the file, and ``test_r2``; collective.

    `part` is this rank's share of the test samples, whose targets were divided by `deviation`.
    """
    sums = np.zeros(4)
    for batch in part:
        y = to_host(batch.y).astype(np.float64)
        errors = to_host(one_output(model.predict(params, batch.x))) - y
        sums += np.array([errors @ errors, y.sum(), y @ y, y.size])
    rows = comm.gather_vectors(sums.tolist())
    check_finite(rows[:, 0], "in the evaluation after an epoch")
    error, mean, square, _ = (rows.sum(axis=0) / max(1, rows[:, -1].sum())).tolist()
    variance = square - mean * mean
    # R2 is not defined for equal targets; scikit-learn reports 0, too.
    explained = 1 - error / variance if variance > 1e-12 * square else 0.0
    return {"test_rmse": deviation * math.sqrt(error), "test_r2": explained}


def describe_figures(record: Mapping[str, Any]) -> str:
    """Return the test figures of an epoch as text."""
    if "test_rmse" in record:
        return f"test RMSE {quantity(record['test_rmse'])}, R2 {record['test_r2']:.4f}"
    if record["test_accuracy"] is None:
        return "no test samples"
    return f"test accuracy {100 * record['test_accuracy']:.2f} %"


def quantity(value: float) -> str:
    """Write a number of any magnitude with at least four digits; a price has no exponent."""
    return f"{value:,.0f}" if 1e3 <= value < 1e9 else f"{value:.4g}"


def check_metric(key: str, metric: str | None, regression: bool) -> None:
    """Raise ConfigError if the setting `key` names a metric that the task does not have."""
    known = ("test_rmse", "test_r2", "loss") if regression else ("test_accuracy", "loss")
    if metric is not None and metric not in known:
        raise ConfigError(
            f"{key} is {metric!r}, which a {'regression' if regression else 'classification'} "
            f"does not have; set it to {' or '.join(map(repr, known))}"
        )


class ExplosionCheck:
    """Warns once of a loss that is finite, but far above that of the untrained model.

    Guessing has the loss log(classes); that is no explosion, also for a pretrained model. Ranks
    without a `remedy` stay silent. `epoch` is that of the explosion, from 1, or else 0.
    """

    def __init__(self, initial: float, classes: int, remedy: str) -> None:
        self.epoch = 0
        self._initial, self._remedy = initial, remedy
        self._limit = _EXPLOSION * max(initial, math.log(classes) if classes > 1 else 1.0)

    def update(self, loss: float | None, epoch: int) -> None:
        """Check the mean loss of an epoch."""
        if not self.epoch and loss is not None and loss > self._limit:
            self.epoch = epoch
            if self._remedy:
                _log.warning(
                    "the loss has exploded, from %.4g at the start to %.4g in epoch %d; %s",
                    *(self._initial, loss, epoch, self._remedy),
                )


def constant_guess(data: Dataset) -> dict[str, float]:
    """Return the score of the best constant on the test part: its usual class, or its mean; local.

    It is empty for data that are read when they are used, whose labels are not at hand.
    """
    if not isinstance(data.test, Batch) or not len(y := data.test.y):
        return {}
    if data.target is not None:
        return {"baseline_rmse": float(y.std(dtype=np.float64) * data.target[1])}
    if data.labels is None:
        return {}
    return {"baseline_accuracy": float(np.bincount(y).max() / len(y))}


def never_predicted(
    comm: Communicator, data: Dataset, correct: Callable[[Batch], float]
) -> list[str]:
    """Return the classes that are predicted for none of their test samples; collective.

    `correct` counts the correctly labelled samples of a batch. A class that is too rare for the
    test part is judged on its training samples.
    """
    train, test = data.train, data.test
    if data.labels is None or not (isinstance(train, Batch) and isinstance(test, Batch)):
        return []
    classes = np.union1d(np.unique(train.y), test.y)
    untested = np.flatnonzero(~np.isin(train.y, test.y))
    found = np.zeros(len(data.labels))
    for part, rows in ((test, np.arange(len(test.y))), (train, untested)):
        own = np.array_split(rows, comm.size)[comm.rank]
        own = own[np.argsort(part.y[own], kind="stable")]
        labels, starts = np.unique(part.y[own], return_index=True)
        for label, members in zip(labels, np.split(own, starts)[1:], strict=True):
            found[label] = any(map(correct, batches(part, members)))
    found = comm.gather_vectors(found[classes].tolist()).sum(axis=0)
    return [str(label) for label in data.labels[classes[found == 0]].tolist()]


def warn_if_useless(summary: Mapping[str, Any]) -> None:
    """Log a warning if the model is no better than a constant guess, or misses a class."""
    ours = None
    if (guess := summary["baseline_accuracy"]) is not None and summary["test_accuracy"] <= guess:
        ours = f"test accuracy is {summary['test_accuracy']:.4f}, the usual class has {guess:.4f}"
    if (guess := summary["baseline_rmse"]) is not None and summary["test_r2"] <= 0:
        ours = f"test RMSE is {quantity(summary['test_rmse'])}, the mean has {quantity(guess)}"
    if ours:
        _log.warning(
            "the model is no better than a constant guess: its %s; check that the features tell "
            "something about the label, add samples, or change train.epochs or train.lr",
            ours,
        )
    if missed := summary["never_predicted"]:
        _log.warning(
            "the model never predicts the class%s %s where it should; add samples, or rank them "
            "with paropt predict --probabilities",
            *("es" * (len(missed) > 1), listed(missed)),
        )
