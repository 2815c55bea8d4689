"""What an objective has computed with PyTorch, JAX, CuPy or Numba, as arrays of NumPy.

None of these libraries is imported: they are known by their methods.
"""

from operator import is_
from typing import Any

import numpy as np

_PLAIN = (float, int, str, type(None))


def on_host(value: Any) -> Any:
    """Return a value whose arrays, also in lists and dicts, are NumPy's; all else as it is.

    An array may be on a GPU, or have a gradient.
    """
    if isinstance(value, _PLAIN):
        return value
    if isinstance(value, list | tuple):
        parts = [*map(on_host, value)]
        return value if all(map(is_, parts, value)) else parts
    if type(value) is dict:
        parts = [*map(on_host, value.values())]
        is_same = all(map(is_, parts, value.values()))
        return value if is_same else dict(zip(value, parts, strict=True))
    array = value if isinstance(value, np.ndarray | np.generic) else _copied(value)
    if isinstance(array, np.ndarray | np.generic) and array.dtype.type.__module__ == "ml_dtypes":
        return array.astype(np.float64)  # such as bfloat16, which NumPy takes for no number
    return array


def _copied(value: Any) -> Any:
    if hasattr(value, "detach") and hasattr(value, "cpu"):  # PyTorch
        tensor = value.detach().cpu()
        return (tensor.double() if tensor.is_floating_point() else tensor).numpy()
    if hasattr(value, "copy_to_host"):  # Numba
        return value.copy_to_host()
    is_on_gpu = hasattr(value, "__cuda_array_interface__")
    if hasattr(value, "get") and (is_on_gpu or hasattr(value, "__dlpack__")):  # CuPy
        return value.get()
    if hasattr(value, "__array__") or hasattr(value, "tolist"):
        try:
            return np.asarray(value if hasattr(value, "__array__") else value.tolist())
        except TypeError:  # it refuses to leave its device unasked
            return np.asarray(value.tolist() if hasattr(value, "tolist") else float(value))
    return value
