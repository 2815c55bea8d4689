"""Lets a kernel take PyTorch's tensors on the CPU, so that one script serves both devices."""

import functools
import sys
from collections.abc import Callable
from typing import Any, cast

import ml_dtypes
import numpy as np

from paropt_hpc.kernels.device import is_tensor


def takes_tensors[F: Callable[..., Any]](kernel: F) -> F:
    """Decorate a kernel, which gets NumPy's views of such tensors and returns tensors for them.

    A kernel refuses a tensor on the CPU before it writes anything. So looking for tensors only
    after a TypeError costs all other calls nothing.
    """

    @functools.wraps(kernel)
    def call(*arguments: Any, **named: Any) -> Any:
        try:
            return kernel(*arguments, **named)
        except TypeError:
            tensors: dict[int, Any] = {}
            arguments, values = _mapped((arguments, [*named.values()]), _viewer(tensors))
            if not tensors:
                raise
        result = kernel(*arguments, **dict(zip(named, values, strict=True)))
        return _mapped(result, lambda one: tensors[id(one)] if id(one) in tensors else _tensor(one))

    return cast(F, call)


def _viewer(tensors: dict[int, Any]) -> Callable[[Any], Any]:
    """Return a function that views a tensor as an array, and notes it by the array's `id`."""

    def view(given: Any) -> Any:
        if not (is_tensor(given) and given.is_cpu):
            return given
        torch = sys.modules["torch"]
        if given.dtype is torch.bfloat16:
            array = given.detach().view(torch.int16).numpy().view(ml_dtypes.bfloat16)
        else:
            array = given.detach().numpy()
        tensors[id(array)] = given
        return array

    return view


def _tensor(result: Any) -> Any:
    if not isinstance(result, np.ndarray):
        return result
    torch = sys.modules["torch"]
    if result.dtype == ml_dtypes.bfloat16:
        return torch.from_numpy(result.view(np.int16)).view(torch.bfloat16)
    return torch.from_numpy(result)


def _mapped(given: Any, convert: Callable[[Any], Any]) -> Any:
    """Convert the items of nested lists and tuples."""
    if not isinstance(given, list | tuple):
        return convert(given)
    return getattr(given, "_make", type(given))(_mapped(one, convert) for one in given)
