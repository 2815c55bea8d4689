"""Load ``paropt_hpc._mpi``, and check that it uses the same MPI library as mpi4py.

Passing a handle of one MPI library to another one crashes the process. So the module first returns
the MPI that it was compiled against, without calling MPI, then whether MPI is initialised. Only
then does it get a communicator.
"""

import functools
import importlib.util
import os
from types import ModuleType

import ml_dtypes
import numpy as np

from paropt_hpc.errors import ConfigError, MPIMismatchError, install_hint
from paropt_hpc.kernels.backend import import_extension

__all__ = ["library", "load", "select"]

_MODULE = "paropt_hpc._mpi"
_BACKENDS = ("auto", "native", "reference")


def select(backend: str | None = None) -> ModuleType | None:
    """Choose the implementation of the collectives: the native module or the Python reference.

    Local, but the result must be the same on all ranks.

    Parameters
    ----------
    backend : {"auto", "native", "reference"}, optional
        Default: the environment variable ``PAROPT_BACKEND``, else ``"auto"``, which selects the
        native module if it was built. The value ``cuda`` of that variable only affects kernels.

    Returns
    -------
    module or None
        ``paropt_hpc._mpi``, or None for the reference.

    Raises
    ------
    ConfigError
        The backend is unknown, or it is ``"native"`` and the module was not built.
    MPIMismatchError
        The module was built against another MPI than mpi4py has loaded.
    """
    chosen = backend or os.environ.get("PAROPT_BACKEND") or "auto"
    if backend is None and chosen == "cuda":
        chosen = "auto"
    if chosen not in _BACKENDS:
        source = "PAROPT_BACKEND" if backend is None else "backend"
        raise ConfigError(f"{source} must be one of {', '.join(_BACKENDS)}, got {chosen!r}")
    module = None if chosen == "reference" else load()
    if chosen == "native" and module is None:
        raise ConfigError(
            f"backend is 'native', but {_MODULE} was not built; reinstall with "
            "PAROPT_BUILD_MPI=1 and an mpicxx on PATH, or set PAROPT_BACKEND=reference"
        )
    return module


@functools.cache
def load() -> ModuleType | None:
    """Return ``paropt_hpc._mpi``, or None if it was not built; starts MPI.

    Raises
    ------
    MPIMismatchError
        The module was built against another MPI than mpi4py has loaded, or against one that cannot
        be loaded.
    """
    from mpi4py import MPI

    if importlib.util.find_spec(_MODULE) is None:
        return None
    try:
        module = import_extension("_mpi")
    except ImportError as error:
        raise _mismatch(f"an MPI that cannot be loaded ({error})") from error
    built = module.built_with()
    # The order matters: a module built for another family of MPI must not call MPI.
    if _family(built) != _loaded_family() or (
        MPI.Is_initialized() and not module.mpi_initialized()
    ):
        raise _mismatch(built)
    module.set_bfloat16(np.dtype(ml_dtypes.bfloat16))
    return module


def library() -> str:
    """Return name and version of the MPI library that mpi4py has loaded; starts MPI."""
    from mpi4py import MPI

    first_line = MPI.Get_library_version().splitlines()[0]
    words = first_line.replace("\0", "").split(",")[0].split()
    return " ".join(word for word in words if word != "Version:")


def _mismatch(built: str) -> MPIMismatchError:
    return MPIMismatchError(
        f"{_MODULE} was built with {built}, but mpi4py has loaded {library()}; rebuild with "
        f"MPICXX=<mpicxx of that library> {install_hint()}, "
        "or set PAROPT_BACKEND=reference to use the Python collectives"
    )


def _loaded_family() -> str:
    from mpi4py import MPI

    # (-1, -1) unless mpi4py itself was built against the standard ABI of MPI 5.
    return "MPI ABI" if MPI.Get_abi_version()[0] > 0 else _family(library())


def _family(name: str) -> str:
    """Return the name of a library's binary interface; for an unknown library its own name."""
    lower = name.lower()
    if "mpi abi" in lower:
        return "MPI ABI"
    if "open mpi" in lower or "spectrum mpi" in lower:
        return "Open MPI"
    # Intel MPI, MVAPICH and Cray MPICH share MPICH's binary interface.
    if any(vendor in lower for vendor in ("mpich", "intel(r) mpi", "mvapich")):
        return "MPICH"
    return name
