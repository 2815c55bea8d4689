"""Compares a trained model with a constant guess, so that a useless one says so."""

import logging
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm import Communicator
from paropt_hpc.kernels.arrays import Array, to_host
from paropt_hpc.train.data import Dataset
from paropt_hpc.train.data.labels import listed
from paropt_hpc.train.evaluation import batches, quantity
from paropt_hpc.train.models import Batch

__all__ = ["constant_guess", "never_predicted", "warn_if_useless"]

_log = logging.getLogger(__name__)
_MAX_UNTESTED = 4096  # training samples of the classes that the test part lacks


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
    comm: Communicator, data: Dataset, predict: Callable[[Batch], Array]
) -> list[str]:
    """Return the classes that are predicted for no test sample; collective.

    A class that is too rare for the test part is judged on its training samples.
    """
    train, test = data.train, data.test
    if data.labels is None or not (isinstance(train, Batch) and isinstance(test, Batch)):
        return []
    classes = np.union1d(np.unique(train.y), test.y)
    untested = np.flatnonzero(~np.isin(train.y, test.y))
    _, first = np.unique(train.y[untested], return_index=True)
    untested = np.union1d(untested[first], untested[:_MAX_UNTESTED])
    seen = np.zeros(len(classes))
    for part, rows, judged in (
        (test, np.arange(len(test.y)), classes),
        (train, untested, train.y[untested]),
    ):
        own = np.array_split(rows, comm.size)[comm.rank]
        found = _predicted(map(predict, batches(part, own)))
        seen += np.isin(classes, classes if found is None else np.intersect1d(found, judged))
    seen = comm.gather_vectors(seen.tolist()).sum(axis=0)
    return [str(label) for label in data.labels[classes[seen == 0]].tolist()]


def _predicted(parts: Iterable[Array]) -> NDArray[Any] | None:
    """Return the different predictions; None if the user's model makes none, or no classes."""
    # Training does not need `predict`, so its failure must not cost the result of a long run.
    with suppress(Exception):
        return np.unique(np.concatenate([np.empty(0), *(to_host(p).ravel() for p in parts)]))
    return None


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
            "the model never predicts the class%s %s on the test part; add samples, or rank them "
            "with paropt predict --probabilities",
            *("es" * (len(missed) > 1), listed(missed)),
        )
