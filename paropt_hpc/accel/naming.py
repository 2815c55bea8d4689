"""Gives our classes the module of mpi4py's, by which libraries such as petsc4py know them.

pickle, cloudpickle and dill look a class up in its module, where its plain name is taken. So the
qualified name leads through an attribute that we add to that module. A metaclass could do without,
but would conflict with those of a program's subclasses. Pickles name this module, so it
must load without MPI, whose import may itself import the classes.
"""

import pkgutil
from types import SimpleNamespace
from typing import Any, TypeVar

_ATTRIBUTE = "_paropt_accel"
_Class = TypeVar("_Class", bound=type)


def recognizable(kind: _Class) -> _Class:
    """Move a class into ``mpi4py.MPI``, beside the one of its name."""
    from mpi4py import MPI

    setattr(vars(MPI).setdefault(_ATTRIBUTE, SimpleNamespace()), kind.__name__, kind)
    kind.__module__ = MPI.__name__
    kind.__qualname__ = _QualifiedName(f"{_ATTRIBUTE}.{kind.__name__}")
    return kind


def rebuild(name: str, comm: Any) -> Any:
    """Unpickle a communicator. Stored pickles name this function."""
    return pkgutil.resolve_name(f"mpi4py.MPI:{_ATTRIBUTE}.{_defined(name)}")(comm)


class _QualifiedName(str):
    """A name whose pickle defines the classes in the process that loads it."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _defined, (str(self),)


def _defined(name: str) -> str:
    """Return a name once the classes exist. Stored pickles name this function."""
    pkgutil.resolve_name("paropt_hpc.accel:Intracomm")
    return name
