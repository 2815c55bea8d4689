"""Calls the user's ``model.factory`` and ``data.factory``, which may use PyTorch."""

import sys
from typing import Any

from paropt_hpc.runs.user_code import call, import_callable


def is_from_torch(found: Any) -> bool:
    """Return whether the result of a factory, or the first of a tuple, is an object of PyTorch."""
    kind = type(found[0] if isinstance(found, tuple) else found)
    return any(base.__module__.partition(".")[0] == "torch" for base in kind.__mro__)


def make(key: str, factory: str, seed: int, **arguments: Any) -> Any:
    """Call the factory that a setting names, with seeded random numbers; return its result."""
    import_callable(key, factory)  # its module may import PyTorch
    was_seeded = _seed_torch(seed)
    found = call(key, factory, **arguments)
    # If only the call has imported PyTorch, it was not seeded: call again.
    return found if _seed_torch(seed) == was_seeded else call(key, factory, **arguments)


def _seed_torch(seed: int) -> bool:
    """Seed the random numbers if PyTorch is imported; return whether it is."""
    if "torch" not in sys.modules:
        return False
    from paropt_hpc.train import torch_seeding

    torch_seeding.seed(seed)
    return True
