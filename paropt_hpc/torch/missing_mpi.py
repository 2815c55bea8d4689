"""Keeps mpi4py, which is installed with this package, from breaking scripts that have no MPI.

Lightning imports ``mpi4py.MPI`` whenever it is installed, and expects an ImportError if there is no
MPI library. The wheels of mpi4py raise RuntimeError.
"""

import sys
from importlib.machinery import ModuleSpec
from typing import Any


class NoLibraryError(ImportError, RuntimeError):
    """The error of mpi4py, for callers that expect either type."""


class Finder:
    """Stands in ``sys.meta_path`` before the finder of mpi4py, and converts its error."""

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        """Find ``mpi4py.MPI``; leave all other modules to other finders."""
        if name != "mpi4py.MPI":
            return None
        for finder in sys.meta_path:
            if getattr(finder, "__module__", "").startswith("mpi4py."):
                try:
                    return finder.find_spec(name, path, target)
                except RuntimeError as error:
                    raise NoLibraryError(*error.args) from error
        return None
