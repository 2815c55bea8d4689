"""Models and data of another framework, such as PyTorch.

Their adapters, in `pytorch`, are imported by name when needed, since PyTorch is optional.
"""

import sys
from importlib import import_module
from types import ModuleType
from typing import Any

from paropt_hpc.runs.user_code import call, import_callable

_HOMES = {"torch": "paropt_hpc.train.pytorch"}


def adapter(found: Any, kind: str) -> ModuleType | None:
    """Return the module that adapts an object as "model" or "data"; None if it needs none."""
    packages = {base.__module__.partition(".")[0] for base in type(found).__mro__}
    home = next((_HOMES[name] for name in _HOMES if name in packages), None)
    return None if home is None else import_module(f"{home}.{kind}")


def make(key: str, factory: str, seed: int, **arguments: Any) -> Any:
    """Call the factory that a setting names, with seeded random numbers; return its result."""
    import_callable(key, factory)  # also imports the frameworks to seed
    seeded = _seed(seed)
    found = call(key, factory, **arguments)
    # A framework that only the call has imported was not seeded: call again.
    return found if _seed(seed) == seeded else call(key, factory, **arguments)


def _seed(seed: int) -> list[str]:
    """Seed the frameworks that are imported, and return their names."""
    imported = [name for name in _HOMES if name in sys.modules]
    for name in imported:
        import_module(f"{_HOMES[name]}.seeding").seed(seed)
    return imported
