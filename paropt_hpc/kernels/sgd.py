"""One step of SGD with momentum and weight decay, in one pass over the vectors."""

import weakref
from collections.abc import Callable
from typing import Any

import numpy as np

from paropt_hpc.kernels import reference
from paropt_hpc.kernels.arrays import on_gpu_of
from paropt_hpc.kernels.backend import implementation
from paropt_hpc.kernels.memory import FLOATS, check_array, check_separate
from paropt_hpc.kernels.tensors import takes_tensors

__all__ = ["Descent", "step"]

_on_gpu = on_gpu_of("params")(reference.sgd_step)


def step(
    params: Any,
    gradient: Any,
    velocity: Any | None = None,
    *,
    rate: float,
    momentum: float = 0.0,
    decay: float = 0.0,
    nesterov: bool = False,
) -> None:
    r"""Update parameters by one step of SGD, in place.

    With rate :math:`\eta`, momentum :math:`\mu` and decay :math:`\lambda`, and with every product
    rounded before it is added::

        g = gradient + lambda * params
        velocity = mu * velocity + g
        params -= eta * velocity                   or, with nesterov,
        params -= eta * (g + mu * velocity)

    Parameters
    ----------
    params : ndarray, shape (n,), float32 or float64
        Overwritten. For CuPy arrays the NumPy reference runs with CuPy's operators.
    gradient : ndarray, shape (n,), dtype of params
        Never modified.
    velocity : ndarray, shape (n,), dtype of params, optional
        Overwritten. Without it there is no momentum: ``params -= eta * g``.
    rate, momentum, decay : float
        Converted to the dtype of `params`.
    nesterov : bool
        Only with a velocity.
    """
    _checked_step(params, gradient, velocity, rate, momentum, decay, nesterov)


@takes_tensors
def _checked_step(params: Any, gradient: Any, velocity: Any | None, *numbers: Any) -> None:
    if not (isinstance(params, np.ndarray) or getattr(params, "is_cpu", False)):
        _on_gpu(params, gradient, velocity, *numbers)
        return
    _check(params, gradient, velocity)
    implementation().sgd_step(params, gradient, velocity, *numbers)


class Descent:
    """`step` for a loop that passes the same arrays every time; they are checked only once.

    It holds weak references, which keep no array alive.
    """

    def __init__(self) -> None:
        self._known: list[Callable[[], Any]] = 3 * [_nothing]
        self._kernel: Any = None

    def step(
        self,
        params: Any,
        gradient: Any,
        velocity: Any | None,
        rate: float,
        momentum: float,
        decay: float,
        nesterov: bool,
    ) -> None:
        """Update parameters by one step of SGD, in place; see `step`."""
        first, second, third = self._known
        if first() is not params or second() is not gradient or third() is not velocity:
            self._check_new(params, gradient, velocity)
        self._kernel(params, gradient, velocity, rate, momentum, decay, nesterov)

    def _check_new(self, params: Any, gradient: Any, velocity: Any | None) -> None:
        if not isinstance(params, np.ndarray):
            self._kernel = _checked_step
            return
        _check(params, gradient, velocity)
        self._kernel = implementation().sgd_step
        third = _nothing if velocity is None else weakref.ref(velocity)
        if {type(params), type(gradient), type(velocity)} <= {np.ndarray, type(None)}:
            self._known = [weakref.ref(params), weakref.ref(gradient), third]
        else:  # a mapped array needs the check's wait in every step
            self._known = 3 * [_nothing]


def _nothing() -> None:
    """Return None, in place of a weak reference to a missing array."""


def _check(params: Any, gradient: Any, velocity: Any | None) -> None:
    check_array("params", params, FLOATS, writable=True)
    check_array("gradient", gradient, (params.dtype,), length=params.size)
    check_separate("params", params, "gradient", gradient)
    if velocity is not None:
        check_array("velocity", velocity, (params.dtype,), writable=True, length=params.size)
        check_separate("params", params, "velocity", velocity)
        check_separate("velocity", velocity, "gradient", gradient)
