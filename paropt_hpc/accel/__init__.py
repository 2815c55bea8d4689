"""Faster all-reduces for unchanged mpi4py programs.

``python -m paropt_hpc.accel`` runs a program with an `Intracomm` as its ``MPI.COMM_WORLD``. That
program may still configure NumPy and MPI. So no module here imports NumPy before a long sum needs
it, and MPI is imported only with the class.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

__all__ = ["Intracomm"]

if TYPE_CHECKING:
    from paropt_hpc.accel.communicators import Intracomm
else:

    def __getattr__(name: str) -> Any:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        import_module("mpi4py.MPI")  # first, since under the command this imports the class too
        return import_module("paropt_hpc.accel.communicators").Intracomm

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
