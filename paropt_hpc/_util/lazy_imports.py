"""Packages that load their public names on first use: every rank of a job opens every module."""

import sys
from collections.abc import Callable
from importlib import import_module
from typing import Any

_Hooks = tuple[Callable[[str], Any], Callable[[], list[str]]]


def on_demand(package: str, homes: dict[str, str]) -> _Hooks:
    """Return ``__getattr__`` and ``__dir__`` that import a name from its module, and no other.

    `homes` has the names of each module, separated by spaces. A module may be relative.
    """
    own = vars(sys.modules[package])
    modules = {name: module for module, names in homes.items() for name in names.split()}

    def look_up(name: str) -> Any:
        if name not in modules:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return getattr(import_module(modules[name], package), name)

    return look_up, lambda: sorted({*own, *modules})


def exports(package: str, *modules: str) -> _Hooks:
    """Return ``__getattr__`` and ``__dir__`` for `modules` of a package, and its ``__all__``.

    Any other name of that list loads all modules, since each may register a choice of the settings.
    """
    own = vars(sys.modules[package])

    def look_up(name: str) -> Any:
        if name in modules:
            return import_module(f"{package}.{name}")
        if name not in own["__all__"]:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        loaded = [import_module(f"{package}.{one}") for one in modules]
        own[name] = next(getattr(one, name) for one in loaded if hasattr(one, name))
        return own[name]

    return look_up, lambda: sorted({*own, *own["__all__"]})
