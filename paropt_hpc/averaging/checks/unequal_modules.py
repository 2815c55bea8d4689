"""Warnings of a PyTorch module that differs between the ranks. Rank 0 logs them."""

import json
import logging
import math
import zlib
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np

from paropt_hpc.comm import Communicator

_SEED_ALIKE = "seed all ranks alike before you build the model, or broadcast its parameters"
_UNEQUAL_GOSSIP = (
    "paropt: the ranks seem to start from different parameters, such as %s, and gossip shrinks "
    "unrelated weights and never mixes frozen ones; " + _SEED_ALIKE
)
_UNRELATED_GOSSIP = (
    "paropt: %s is unrelated between the ranks at the first gossip, which is harmless if it began "
    "at zero; otherwise gossip shrinks these weights, so " + _SEED_ALIKE
)
_UNEQUAL_SKIP = (
    "paropt: the ranks have different parameters after a mean that was not finite, as if only some "
    "had skipped that step; decide by the mean. With a GradScaler, do not call unscale_ before "
    "gradients(), and clip to limit * scaler.get_scale()"
)
_UNREADABLE = RuntimeError, TypeError, ValueError  # of a sparse, sharded or lazy tensor
_MAX_PAUSE = 256  # calls between two comparisons, if bad means keep coming
_SAMPLED = 64  # entries of a parameter
_MIN_SAMPLED = 16
_MIN_GAIN = 0.1  # the RMS of random weights times the root of their fan-in; PyTorch's is 0.58
_MAX_COSINE = 0.4  # between unrelated samples
_MAX_DOWNHILL = 0.8  # share of the random weights whose sign opposes that of their gradient
# Of nonzero weights: the mean of the fourth powers over the squared mean of the squares. It is 1 if
# they have one magnitude, 1.8 if they are uniform, as PyTorch draws them, and 3 if they are normal.
_MIN_KURTOSIS = 1.02
_SAMPLED_FOR_KURTOSIS = 1024
_BLOCK = 40, 512  # rows and columns of a matrix that are compared with each other
_MIN_COLUMNS = 128  # that show a correlation of rows
_MIN_SINGULAR = 1e-5  # the least singular value of random rows, over the largest
_MAX_CORRELATION = 4.0  # of random rows, in standard deviations of the sum over all pairs
_ROUNDING = 0.01  # relative; nodes may compute frozen weights with other instructions


class EqualityMonitor:
    """Compares parameters after bad means, if they are equal now. It is collective."""

    def __init__(self, comm: Communicator, params: Iterable[Any]) -> None:
        self._comm = comm
        self._is_due = False
        self._wait = 0
        self._pause = 1
        self._are_apart = self._differ(params)

    def after_mean(self, params: Iterable[Any], *, is_bad: bool) -> None:
        """Note a mean, whose effect on the parameters shows in a later call."""
        self._wait -= 1
        if self._is_due and self._wait <= 0 and not self._are_apart:
            self._are_apart = self._differ(params)
            if self._are_apart and self._comm.rank == 0:
                logging.getLogger(__name__).warning(_UNEQUAL_SKIP)
            self._is_due = False
            self._wait = self._pause
            self._pause = min(2 * self._pause, _MAX_PAUSE)
        self._is_due |= is_bad

    def _differ(self, params: Iterable[Any]) -> bool:
        checksum = 0
        for one in params:
            with suppress(*_UNREADABLE):
                if one.requires_grad:
                    first = one.detach().flatten()[:8].tolist()
                    checksum = zlib.crc32(repr(first).encode(), checksum)
        return len(set(self._comm.gather_scalars(checksum))) > 1


class Sample(NamedTuple):
    """Some entries of a parameter."""

    values: list[float]
    is_frozen: bool
    #: whether it may as well consist of some steps from zero
    is_ambiguous: bool


def initial_weights(module: Any) -> dict[str, Sample]:
    """Sample the parameters that still show their initialization after a first update; local."""
    found = {}
    for name, one in module.named_parameters():
        with suppress(*_UNREADABLE):
            if not one.requires_grad or _looks_random(one):
                is_frozen = not one.requires_grad
                is_ambiguous = not is_frozen and _may_be_a_step(one)
                found[name] = Sample(_sampled(one).tolist(), is_frozen, is_ambiguous)
    return found


def _sampled(tensor: Any, count: int = _SAMPLED) -> Any:
    # A fixed stride could meet the same column of every row.
    places = np.arange(min(count, tensor.numel())) * 2654435761 % tensor.numel()
    return np.real(tensor.detach().flatten()[places.tolist()].tolist()).astype(np.float64)


@np.errstate(all="ignore")
def _looks_random(param: Any) -> bool:
    """Return False for one that began at zero: it is small, or follows this rank's gradient.

    The first step of Adam, or any other that takes only signs, leaves weights of one magnitude.
    Steps of SGD leave a matrix of a low rank.
    """
    values = _sampled(param)
    if np.count_nonzero(values) < _MIN_SAMPLED or _kurtosis(param) < _MIN_KURTOSIS:
        return False
    if param.grad is not None and not param.grad.is_sparse:
        slopes = values * _sampled(param.grad)
        if np.count_nonzero(slopes < 0) > _MAX_DOWNHILL * np.count_nonzero(slopes):
            return False
    gain = values.std() * math.sqrt(math.prod(param.shape[1:]))
    return bool(gain > _MIN_GAIN) and not _has_low_rank(param)


def _unit_rows(param: Any) -> Any:
    """Return a corner of the weights as a wide matrix, whose rows have the length 1."""
    corner = param.detach()[: _BLOCK[0]]
    corner = corner.reshape(len(corner), -1)[:, : _BLOCK[1]]
    rows = np.real(corner.tolist()).astype(np.float64)
    rows = rows.T if len(rows) > rows.shape[1] else rows
    rows = rows[rows.any(axis=1)][: rows.shape[1] // 2 + 1]
    return rows / np.linalg.norm(rows, axis=1, keepdims=True)


def _has_low_rank(param: Any) -> bool:
    singular = np.linalg.svd(_unit_rows(param), compute_uv=False)
    return len(singular) > 1 and bool(singular[-1] < _MIN_SINGULAR * singular[0])


def _may_be_a_step(param: Any) -> bool:
    """Return False if the rows are independent: those of a gradient stem from the same inputs."""
    rows, grad = _unit_rows(param), param.grad
    has_gradient = grad is not None and not grad.is_sparse and _sampled(grad).any()
    if rows.shape[1] < _MIN_COLUMNS and not has_gradient:
        return True
    cosines = (rows @ rows.T)[np.triu_indices(len(rows), 1)]
    excess = (rows.shape[1] * cosines**2 - 1).sum()
    return bool(excess >= _MAX_CORRELATION * math.sqrt(2 * len(cosines)))


@np.errstate(all="ignore")
def _kurtosis(param: Any) -> float:
    squares = _sampled(param, _SAMPLED_FOR_KURTOSIS) ** 2
    return float(np.count_nonzero(squares) * (squares**2).sum() / squares.sum() ** 2)


def check_gossip_start(comm: Communicator, own: dict[str, Sample]) -> None:
    """Warn if any rank's `initial_weights` are unrelated to those of rank 0; collective."""
    text = json.dumps({name: one.values for name, one in own.items()}) if comm.rank == 0 else ""
    first = json.loads(comm.gather_texts(text)[0])
    unequal = [name for name, one in own.items() if _differs(one, first.get(name, []))]
    certain = [name for name in unequal if not own[name].is_ambiguous]
    for found, warning in (certain, _UNEQUAL_GOSSIP), (unequal, _UNRELATED_GOSSIP):
        if any(names := comm.gather_texts(found[0] if found else "")):
            if comm.rank == 0:
                logging.getLogger(__name__).warning(warning, next(filter(None, names)))
            return


@np.errstate(all="ignore")
def _differs(own: Sample, other: list[float]) -> bool:
    if len(own.values) != len(other):
        return False
    if own.is_frozen:
        return math.dist(own.values, other) > _ROUNDING * math.hypot(*other)
    cosine = np.dot(own.values, other) / (math.hypot(*own.values) * math.hypot(*other))
    return bool(cosine < _MAX_COSINE)
