"""Compares a trained model with a constant guess, so that a useless one says so.

The summary gets ``baseline_accuracy`` (the most frequent class) or ``baseline_rmse`` (the mean),
and the classes that are ``never_predicted``. PyTorch datasets are not compared, since their labels
are not at hand.
"""

import logging
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.train.data import Dataset
from paropt_hpc.train.data.labels import listed
from paropt_hpc.train.evaluation import batches, quantity
from paropt_hpc.train.models import Batch

_log = logging.getLogger(__name__)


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
