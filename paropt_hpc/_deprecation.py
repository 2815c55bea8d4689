"""The entrances to `paropt_hpc._compat`, which is imported only when a program uses an old name.

Old module paths and old names in modules need only a row in ``_compat/table.py``. Old members and
arguments also need a decorator from here.
"""

import functools
import inspect
import pkgutil
import sys
import warnings
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any, TypeVar, cast

_F = TypeVar("_F", bound=Callable[..., Any])
_C = TypeVar("_C", bound=type)


def compat(name: str) -> Any:
    """Import and return ``"module:name"`` of `paropt_hpc._compat`."""
    return pkgutil.resolve_name(f"paropt_hpc._compat.{name}")


def warn(old: str, today: str) -> None:
    """Issue a DeprecationWarning at the user's line, where Python's default filters show it."""
    frame: FrameType | None = sys._getframe()
    level = 1
    while frame is not None:
        file = frame.f_code.co_filename
        if Path(file).is_relative_to(Path(__file__).parent):
            level += 1
        elif "importlib._bootstrap" not in file:  # `warnings` does not count those frames
            break
        frame = frame.f_back
    warnings.warn(f"{old} is deprecated; use {today}", DeprecationWarning, stacklevel=level)


def old_members(*names: str) -> Callable[[_C], _C]:
    """Give a class the methods and attributes that the table lists as ``Class.name``."""

    def decorate(cls: _C) -> _C:
        for name in names:
            setattr(cls, name, _OldMember(f"{cls.__name__}.{name}"))
        return cls

    return decorate


def old_arguments(*names: str, when: Callable[..., bool] | None = None) -> Callable[[_F], _F]:
    """Let a function accept old keywords, as the table says under ``function(...)``.

    `when` gets the positional arguments of a call, and tells whether they are in an old form.
    """

    def decorate(function: _F) -> _F:
        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            if kwargs.keys().isdisjoint(names) and not (when and when(*args)):
                return function(*args, **kwargs)
            return compat("lookup:call")(function, args, kwargs)

        signature, kind = inspect.signature(function), inspect.Parameter.KEYWORD_ONLY
        old = [inspect.Parameter(name, kind, default=_Deprecated()) for name in names]
        parameters = sorted([*signature.parameters.values(), *old], key=lambda one: one.kind)
        vars(call)["__signature__"] = signature.replace(parameters=parameters)
        return cast(_F, call)

    return decorate


class _Deprecated:
    """What `help` shows as the default of an old argument."""

    def __repr__(self) -> str:
        return "<deprecated>"


class _OldMember:
    __isabstractmethod__ = False

    def __init__(self, key: str) -> None:
        self._key = key

    def __get__(self, instance: Any, owner: type) -> Any:
        # `inspect.getmembers` and `mock` read all members of a class: that is no use of them.
        return self if instance is None else compat("lookup:member")(self._key, instance)

    def __call__(self, instance: Any, *args: Any, **kwargs: Any) -> Any:
        return self.__get__(instance, type(instance))(*args, **kwargs)


def missing_name(module: str, name: str) -> Any:
    """Return what an old name of a module stands for; raise AttributeError for other names."""
    folders = vars(sys.modules[module]).get("__path__", [])
    # ``from package import module`` asks for the attribute before it imports the module.
    if name.startswith("_") or PathFinder.find_spec(f"{module}.{name}", folders):
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    return compat("lookup:attribute")(module, name)


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        vars(module).setdefault("__getattr__", functools.partial(missing_name, module.__name__))


class Finder:
    """Find this package's old modules, and give its present ones a ``__getattr__`` (PEP 562)."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return the spec of a public module of this package; None for any other."""
        if not name.startswith("paropt_hpc.") or "._" in name:
            return None
        spec = PathFinder.find_spec(name, path, target)
        # Without an origin it is a folder that an upgrade has left with only __pycache__ in it.
        if spec is None or spec.origin is None:
            return compat("lookup:module_spec")(name)
        if type(spec.loader) is SourceFileLoader:
            spec.loader = _Loader(name, spec.origin)
        return spec
