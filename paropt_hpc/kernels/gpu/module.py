"""The kernels for arrays on a GPU: the interface of ``_native``, implemented by ``_cuda``.

Each name is looked up when it is used, since ``_cuda`` may be missing. The callers in this package
have checked the arguments. The indices of a sum must be strictly ascending, because one thread
updates each entry.
"""

import os
from typing import Any

from paropt_hpc.kernels import device


def __getattr__(name: str) -> Any:
    if name.startswith("_"):
        raise AttributeError(name)
    return getattr(device.required(), name)


def fast_path(array: Any) -> Any:
    """Return the module if its ``try_`` functions, which check arrays themselves, may apply."""
    is_forced = os.environ.get("PAROPT_BACKEND", "") not in ("", "cuda")
    return None if is_forced or not device.is_device(array) else device.required()
