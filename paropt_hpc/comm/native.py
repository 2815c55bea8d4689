"""Load ``paropt_hpc._mpi``, and check that it uses the same MPI library as mpi4py.

Passing a handle of one MPI library to another one crashes the process. So the module first returns
the MPI that it was compiled against, without calling MPI, then whether MPI is initialised. Only
then does it get a communicator.

A manylinux wheel has one module per ABI instead, ``paropt_hpc._abi.<name>._mpi``.
"""

import ctypes
import functools
import importlib.util
import os
import re
import sys
from types import ModuleType

import ml_dtypes
import numpy as np

from paropt_hpc.errors import ConfigError, MPIMismatchError, install_hint
from paropt_hpc.kernels.backend import import_extension

__all__ = ["library", "load", "select"]

_MODULE = "paropt_hpc._mpi"
_ABIS = "paropt_hpc._abi"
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
        The backend is unknown, or it is ``"native"`` and there is no module for this MPI.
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
    if chosen != "reference" and module is None and (reason := wheel_mismatch()):
        if chosen == "native":
            raise ConfigError(f"backend is 'native', but {reason}; {rebuild_hint()}")
        _announce_fallback(reason)
    if chosen == "native" and module is None:
        raise ConfigError(
            f"backend is 'native', but {_MODULE} was not built; reinstall with "
            "PAROPT_BUILD_MPI=1 and an mpicxx on PATH, or set PAROPT_BACKEND=reference"
        )
    return module


@functools.cache
def load() -> ModuleType | None:
    """Return ``paropt_hpc._mpi``, or None if it was not built; starts MPI.

    Of a manylinux wheel, return the module for the ABI of the loaded library, or None if none fits.

    Raises
    ------
    MPIMismatchError
        The module was built against another MPI than mpi4py has loaded, or against one that cannot
        be loaded.
    """
    from mpi4py import MPI

    if importlib.util.find_spec(_MODULE) is None:
        return _from_wheel()[0]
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


def wheel_mismatch() -> str:
    """Return why no module of the manylinux wheel fits; empty if one does, or for other builds."""
    return _from_wheel()[1]


def rebuild_hint() -> str:
    """Return how to get native collectives for the library that mpi4py has loaded."""
    return f"rebuild with MPICXX=<mpicxx of that library> {install_hint()}"


@functools.cache
def _from_wheel() -> tuple[ModuleType | None, str]:
    """Return the wheel's module for the loaded library, or the reason why it has none."""
    if importlib.util.find_spec(_ABIS) is None:
        return None, ""
    try:
        return _import_for_abi(), ""
    except (ImportError, OSError) as error:
        return None, f"this wheel's native collectives do not fit {library()} ({error})"


def _import_for_abi() -> ModuleType:
    from mpi4py import MPI

    abi = _wheel_abi(_loaded_family(), library())
    if abi is None:
        raise ImportError("they need the ABI of MPICH, or of Open MPI 3 to 5")
    # The module links no library, since Debian, Cray and others rename theirs. This lets it see
    # the symbols of the very library that mpi4py uses.
    ctypes.CDLL(MPI.__file__, os.RTLD_NOLOAD | os.RTLD_GLOBAL)
    module = import_extension(f"_abi.{abi}._mpi")
    if MPI.Is_initialized() and not module.mpi_initialized():
        raise ImportError("the process has loaded a second MPI library")
    module.set_bfloat16(np.dtype(ml_dtypes.bfloat16))
    return module


def _wheel_abi(family: str, name: str) -> str | None:
    if family == "Open MPI" and re.match(r"Open MPI v[345]\.", name):  # these are libmpi.so.40
        return "openmpi"
    return "mpich" if family == "MPICH" else None


@functools.cache
def _announce_fallback(reason: str) -> None:
    """Print once per job. A warning, turned into an error, would end rank 0 alone."""
    from mpi4py import MPI

    if not MPI.Is_initialized() or MPI.Is_finalized() or MPI.COMM_WORLD.Get_rank() == 0:
        notice = f"paropt: {reason}, so the slower Python collectives are used; {rebuild_hint()}"
        print(notice, file=sys.stderr, flush=True)


def _mismatch(built: str) -> MPIMismatchError:
    return MPIMismatchError(
        f"{_MODULE} was built with {built}, but mpi4py has loaded {library()}; {rebuild_hint()}, "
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


def is_open_mpi() -> bool:
    return "Open MPI" in library()
