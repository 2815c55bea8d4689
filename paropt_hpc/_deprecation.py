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
from contextlib import AbstractContextManager
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from operator import attrgetter
from types import FrameType, ModuleType
from typing import Any, TypeVar

_F = TypeVar("_F", bound=Callable[..., Any])
_C = TypeVar("_C", bound=type)
_NOT_THE_USER = {"paropt_hpc", "pydantic", "abc"}
#: Releases imported all modules of this package with it, so programs may read them as attributes.
_ONCE_EAGER = "paropt_hpc.metaheuristics"


def compat(name: str) -> Any:
    """Import and return ``"module:name"`` of `paropt_hpc._compat`."""
    return pkgutil.resolve_name(f"paropt_hpc._compat.{name}")


def warn(old: str, today: str) -> None:
    """Issue a DeprecationWarning at the user's line, where Python's default filters show it."""
    frame: FrameType | None = sys._getframe()
    level = 1
    while frame is not None:
        file = frame.f_code.co_filename
        if frame.f_globals.get("__name__", "").partition(".")[0] in _NOT_THE_USER:
            level += 1
        elif "importlib._bootstrap" not in file:  # `warnings` does not count those frames
            break
        frame = frame.f_back
    warnings.warn(f"{old} is deprecated; use {today}", DeprecationWarning, stacklevel=level)


def logger(module: str) -> Any:
    """Return the logger of a module that has moved: programs configure it by its old name."""
    return compat("lookup:logger")(module)


def silenced() -> AbstractContextManager[None]:
    """Return a context for reading what an earlier release wrote: users cannot change that."""
    return warnings.catch_warnings(action="ignore", category=DeprecationWarning)


def accepts(function: Callable[..., Any], *args: Any, **kwargs: Any) -> bool:
    """Return whether a function of the user can be called with these arguments."""
    try:
        inspect.signature(function).bind(*args, **kwargs)
    except TypeError:
        return False
    return True


def old_overrides(*names: str) -> Callable[[_C], _C]:
    """Like `old_members`, for members that subclasses define and today's code has to call."""

    def decorate(base: Any) -> Any:
        def adapt(cls: type, /, **kwargs: Any) -> None:
            super(base, cls).__init_subclass__(**kwargs)
            for name in vars(cls).keys() & names:
                compat("lookup:override")(f"{base.__name__}.{name}", cls)

        base.__init_subclass__ = classmethod(adapt)
        return old_members(*names)(base)

    return decorate


def old_members(*names: str) -> Callable[[_C], _C]:
    """Give a class the methods and attributes that the table lists as ``Class.name``."""

    def decorate(cls: _C) -> _C:
        for name in names:
            setattr(cls, name, _OldMember(cls, name))
        return cls

    return decorate


def added_attributes(**values: Any) -> Callable[[_C], _C]:
    """Supply attributes that objects lack if an earlier release has pickled them.

    Each is a constant, or a function that computes it from the object at its first use.
    """

    def decorate(cls: _C) -> _C:
        for name, value in values.items():
            if callable(value):
                setattr(cls, name, lazy := functools.cached_property(value))
                lazy.__set_name__(cls, name)
            else:
                setattr(cls, name, value)
        return cls

    return decorate


def without_underscore(*names: str) -> Callable[[_C], _C]:
    """Supply attributes that an earlier release has pickled as ``_name``."""
    return added_attributes(**{name: attrgetter(f"_{name}") for name in names})


def without_prefix(has: Callable[[Any], bool], **defaults: Callable[[], Any]) -> Callable[[_C], _C]:
    """Supply each ``_paropt_name`` from the ``_name`` that 0.9.0 has pickled, or by its factory.

    `has` tells whether these names of an object are ours. In older pickles they are a subclass's.
    """

    def find(name: str, old: Any) -> Any:
        return (vars(old) if has(old) else {}).get(f"_{name}", defaults[name]())

    return added_attributes(**{f"_paropt_{one}": functools.partial(find, one) for one in defaults})


def old_arguments(*names: str, when: Callable[..., bool] | None = None) -> Callable[[_F], _F]:
    """Let a function accept old keywords, as the table says under ``function(...)``.

    `when` gets the positional arguments of a call, and tells whether they are in an old form.
    """

    def decorate(function: Any) -> Any:
        if isinstance(function, type):  # a dataclass: there is no __init__ to write this above
            type.__setattr__(function, "__init__", decorate(vars(function)["__init__"]))
            return function

        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            if kwargs.keys().isdisjoint(names) and not (when and when(*args)):
                return function(*args, **kwargs)
            return compat("lookup:call")(function, args, kwargs)

        signature, kind = inspect.signature(function), inspect.Parameter.KEYWORD_ONLY
        old = [inspect.Parameter(name, kind, default=_Deprecated()) for name in names]
        parameters = sorted([*signature.parameters.values(), *old], key=lambda one: one.kind)
        vars(call)["__signature__"] = signature.replace(parameters=parameters)
        return call

    return decorate


class _Deprecated:
    """What `help` shows as the default of an old argument."""

    def __repr__(self) -> str:
        return "<deprecated>"


class _OldMember:
    __isabstractmethod__ = False

    def __init__(self, cls: type, name: str) -> None:
        self._cls, self._key = cls, f"{cls.__name__}.{name}"

    @property
    def __signature__(self) -> inspect.Signature:
        return compat("lookup:signature")(self._key, self._cls)

    def __get__(self, instance: Any, owner: type) -> Any:
        # `inspect.getmembers` and `mock` read all members of a class: that is no use of them.
        return self if instance is None else compat("lookup:member")(self._key, instance)

    def __call__(self, instance: Any, *args: Any, **kwargs: Any) -> Any:
        return self.__get__(instance, type(instance))(*args, **kwargs)


def missing_name(module: str, name: str) -> Any:
    """Return what an old name of a module stands for; raise AttributeError for other names."""
    folders = vars(sys.modules[module]).get("__path__", [])
    is_module = not name.startswith("__") and PathFinder.find_spec(f"{module}.{name}", folders)
    if is_module and module.startswith(_ONCE_EAGER):
        return import_module(f"{module}.{name}")
    # ``from package import module`` asks for the attribute before it imports the module.
    if name.startswith("_") or is_module:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    return compat("lookup:attribute")(module, name)


def keep_flat_paths(package: str) -> None:
    """Let each imported ``package.folder.module`` also be ``package.module``, as it was released.

    Both paths give the same object, and without a warning, since pickles contain the old one.
    """
    for path, module in sys.modules.copy().items():
        if path.startswith(f"{package}.") and path.count(".") == package.count(".") + 2:
            name = path.rpartition(".")[2]
            sys.modules[f"{package}.{name}"] = module
            vars(sys.modules[package]).setdefault(name, module)


class CallableModule(ModuleType):
    """A module that hides an old function of the same name in its package."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call that function."""
        return getattr(self, self.__name__.rpartition(".")[2])(*args, **kwargs)


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        vars(module).setdefault("__getattr__", functools.partial(missing_name, module.__name__))


class Finder:
    """Find this package's old modules, and give its present ones a ``__getattr__`` (PEP 562)."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return the spec of a module of this package, old or present; None for any other."""
        if not name.startswith("paropt_hpc.") or name.startswith("paropt_hpc._"):
            return None
        package = name.rpartition(".")[0]
        # The old path of a package that has moved must not load its files a second time.
        has_moved = getattr(sys.modules.get(package), "__name__", package) != package
        spec = None if has_moved else PathFinder.find_spec(name, path, target)
        # Without an origin it is a folder that an upgrade has left with only __pycache__ in it.
        if spec is None or spec.origin is None:
            return compat("lookup:module_spec")(name)
        if type(spec.loader) is SourceFileLoader and "._" not in name:
            spec.loader = _Loader(name, spec.origin)
        return spec
