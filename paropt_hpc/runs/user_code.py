"""Imports the user's modules and functions that settings name; local.

Failures are ConfigErrors, which name the `key` of the setting.
"""

import importlib
import inspect
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

from paropt_hpc.errors import ConfigError


def import_module(key: str, name: str) -> ModuleType:
    """Import a module, and search the current folder after the usual path.

    That stays at the end of ``sys.path``, so that the module's later imports work, and its files
    hide no installed package.
    """
    folder = str(Path.cwd())
    if folder not in sys.path:
        sys.path.append(folder)
    try:
        return importlib.import_module(name)
    except Exception as error:
        raise ConfigError(
            f"{key}: cannot import {name}: {type(error).__name__}: {error} "
            f"(searched in {folder} too)"
        ) from None


def import_callable(key: str, name: str) -> Callable[..., Any]:
    """Import ``module:callable`` or ``module:Class.method``."""
    module_name, _, path = name.partition(":")
    if not (module_name and path):
        raise ConfigError(f"{key} must have the form module:callable, got {name!r}")
    module = import_module(f"{key} = {name!r}", module_name)
    found: Any = module
    for attribute in path.split("."):
        found = getattr(found, attribute, None)
    if not callable(found):
        has = [key for key, value in vars(module).items() if inspect.isroutine(value)]
        raise ConfigError(
            f"{key} = {name!r}: {module_name} has no callable {path!r}; "
            f"it has {', '.join(has) or 'none'}"
        )
    return found


def call(key: str, name: str, **arguments: Any) -> Any:
    """Import a callable, and return what it returns; its own exceptions are not changed."""
    function = import_callable(key, name)
    try:
        inspect.signature(function).bind(**arguments)
    except TypeError as error:
        raise ConfigError(
            f"{key} = {name!r} must take the keywords {', '.join(arguments)}: {error}"
        ) from None
    return function(**arguments)
