"""For loops that only time an `Averager`, and so have no model; they work with any release."""

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

__all__ = ["allow_timing_loops", "step_in_place", "tracks"]


def allow_timing_loops() -> None:
    """Turn off the warning of dropped results that releases up to 0.17.0 give."""
    logging.getLogger("paropt_hpc.averaging.checks.unused_result").setLevel(logging.ERROR)


def tracks(average: Any) -> bool:
    """Return whether a step of this `Averager` has two calls."""
    return getattr(average._method, "tracks", False)


def step_in_place(average: Any, arrays: Any) -> Callable[[], object]:
    """Return a step on an array or a list; to gossip they are gradients of fixed parameters."""
    if not tracks(average):
        return partial(average, arrays, out=arrays)
    params = list(map(np.ones_like, arrays)) if isinstance(arrays, list) else np.ones_like(arrays)
    return lambda: (average.gradients(arrays, at=params, out=arrays), average(params, out=params))
