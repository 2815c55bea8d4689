"""Awkward inputs of a sum with a tolerance, and the check of its contract."""

import numpy as np

BLOCK = 128


def _by_block(rng, n, values):
    return np.repeat(rng.choice(values, n // BLOCK + 1), BLOCK)[:n]


def _whole_range(x, rng, info):
    exponents = np.linspace(info.minexp - info.nmant, info.maxexp - 6, -(-x.shape[1] // BLOCK))
    return np.ldexp(x, np.repeat(exponents.astype(int), BLOCK)[: x.shape[1]])


def _not_finite(x, rng, info):
    return np.where(abs(x) > 3.9, rng.choice([np.nan, np.inf, -np.inf], x.shape), x)


def _positive(x, rng, info):
    factors = [0.0, -0.0, 1e-9, 2**24 * info.tiny, 1e9]
    return abs(x) * rng.choice(factors, x.shape[1], p=[0.2, 0.1, 0.02, 0.02, 0.66])


# Each makes the rows of all ranks from as much noise.
KINDS = {
    "noise": lambda x, rng, info: x,
    "equal": lambda x, rng, info: 0 * x + x[0],
    "cancelling": lambda x, rng, info: x - 0.99 * x.mean(0),
    "some cancel": lambda x, rng, info: x - _by_block(rng, x.shape[1], [0] * 15 + [1]) * x.mean(0),
    "one rank": lambda x, rng, info: x * np.geomspace(1, 1e-12, len(x))[:, None],
    "sparse": lambda x, rng, info: x * (rng.random(x.shape) < 0.005),
    "zeros": lambda x, rng, info: 0 * x,
    "counts": lambda x, rng, info: rng.poisson(3, x.shape),
    "heavy tails": lambda x, rng, info: rng.standard_cauchy(x.shape),
    "units": lambda x, rng, info: x * np.resize([1, 1, 1, 1e-6], x.shape[1]),
    "footprints": lambda x, rng, info: x * 1e-15 ** (x < x.max(0)),
    "positive": _positive,
    "whole range": _whole_range,
    "not finite": _not_finite,
}


def rows_of(kind, ranks, n, dtype="f8", seed=0):
    """Return n entries for each rank."""
    rng = np.random.default_rng(seed)
    info = np.finfo(dtype)
    noise = rng.standard_normal((ranks, n * np.dtype(dtype).itemsize * 8 // info.bits))
    return KINDS[kind](noise, rng, info).astype(info.dtype).view(dtype)


def peaks(x):
    """Return for each entry the largest magnitude in its block."""
    return np.repeat(np.maximum.reduceat(abs(x), np.arange(0, x.size, BLOCK)), BLOCK)[: x.size]


@np.errstate(all="ignore")
def broken_rules(found, rows, rtol, divisor=1):
    """Return the rules of the contract that a result breaks; with an rtol of 0 it must be exact."""
    info = np.finfo(rows.dtype)
    found = found.ravel().view(info.dtype)
    rows = rows.reshape(len(rows), -1).view(info.dtype).astype("f8")
    exact = rows.sum(0) / divisor
    finite = np.isfinite(exact)
    rounding = len(rows) * (info.eps * abs(rows).sum(0) / divisor + info.smallest_subnormal)
    allowed = rtol * peaks(np.where(finite, exact, 0)) + rounding
    stays_positive = ~peaks((rows < 0).any(0)) & (exact >= info.smallest_subnormal)
    rules = {
        "the bound": (abs(found - exact) <= allowed)[finite].all(),
        "NaN and infinity": np.array_equal(found[~finite], exact[~finite], equal_nan=True),
        "zeros": not found[~rows.any(0)].any(),
        "positive sums": (found[stays_positive] > 0).all(),
    }
    return [name for name, holds in rules.items() if not holds]
