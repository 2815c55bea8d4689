"""The hooks by which the pickles of earlier releases load; `_stored.pickles` has the table."""

import functools
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from typing import Any, TypeVar

_C = TypeVar("_C", bound=type)
_OPTIONAL = "paropt_hpc._native", "paropt_hpc._mpi", "paropt_hpc._cuda"


class Finder:
    """Finds the former modules that pickles name. Python asks it last, when no file exists."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """Return the spec of a former module of this package; None for any other."""
        if not name.startswith("paropt_hpc.") or name.startswith(_OPTIONAL):
            return None
        from paropt_hpc._stored.pickles import spec_of

        return spec_of(name)


def former_classes(module: str, *names: str) -> Callable[[str], Any]:
    """Return the ``__getattr__`` of a module in which pickles look for classes that have left."""

    def look_up(name: str) -> Any:
        if name not in names:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        from paropt_hpc._stored.pickles import find

        return find(module, name)

    return look_up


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


def renamed_attributes(**names: str) -> Callable[[_C], _C]:
    """Give today's names to the attributes in pickles of earlier releases: ``old="new"``."""

    def renamed(state: dict[str, Any]) -> dict[str, Any]:
        if "__dict__" in state:  # of pydantic
            return state | {"__dict__": renamed(state["__dict__"])}
        kept = {name: one for name, one in state.items() if name not in names}
        return kept | {new: state[old] for old, new in names.items() if old in state}

    def decorate(cls: _C) -> _C:
        restore: Any = getattr(cls, "__setstate__", _set_attributes)

        def set_state(self: object, state: dict[str, Any]) -> None:
            restore(self, renamed(state))

        cls.__setstate__ = set_state  # type: ignore[attr-defined]
        return cls

    return decorate


def _set_attributes(target: Any, state: dict[str, Any]) -> None:
    vars(target).update(state)
