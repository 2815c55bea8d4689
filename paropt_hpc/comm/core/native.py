"""Load ``paropt_hpc._mpi``, and check that it uses the same MPI library as mpi4py.

Passing a handle of one MPI library to another one crashes the process. So the module first returns
the MPI that it was compiled against, without calling MPI, then whether MPI is initialised. Only
then does it get a communicator. The loaded library is recognized by its symbols and handles, since
vendors replace the version text.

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

from paropt_hpc._util.installed_extensions import why_unused
from paropt_hpc._util.launcher_env import library_name
from paropt_hpc.errors import ConfigError, MPIMismatchError, install_hint
from paropt_hpc.kernels.backend import import_extension, with_isa

_MODULE = "paropt_hpc._mpi"
_ABIS = "paropt_hpc._abi"
_BACKENDS = ("auto", "native", "reference")
_MPICH_COMM_WORLD = 0x44000000  # fixed by the ABI that Intel MPI, MVAPICH, Cray and HPE share


def select(backend: str | None = None) -> ModuleType | None:
    """Return ``paropt_hpc._mpi``, or None for the Python reference; all ranks must choose alike.

    `backend` is ``"native"``, ``"reference"`` or ``"auto"``; by default ``PAROPT_BACKEND``, whose
    value ``cuda`` only affects kernels, else ``"auto"``. That selects the native module if it was
    built. If not, rank 0 of several says so once, on stderr. An invalid backend or ``PAROPT_ISA``
    raises ConfigError, as does ``"native"`` without a module for this MPI; see also `load`.
    """
    chosen = backend or os.environ.get("PAROPT_BACKEND") or "auto"
    if backend is None and chosen == "cuda":
        chosen = "auto"
    if chosen not in _BACKENDS:
        source = "PAROPT_BACKEND" if backend is None else "backend"
        raise ConfigError(f"{source} must be one of {', '.join(_BACKENDS)}, got {chosen!r}")
    module = None if chosen == "reference" else load()
    if module is None and why_unused():  # the attempt to load it has said so
        if chosen == "native":
            raise ConfigError(f"backend is 'native', but {why_unused()}")
        return None
    if chosen != "reference" and module is None and (reason := wheel_mismatch()):
        if chosen == "native":
            raise ConfigError(f"backend is 'native', but {reason}; {rebuild_hint()}")
        _announce_fallback(reason)
    if chosen == "native" and module is None:
        raise ConfigError(
            f"backend is 'native', but {_MODULE} was not built; reinstall with "
            "PAROPT_BUILD_MPI=1 and an mpicxx on PATH, or set PAROPT_BACKEND=reference"
        )
    if chosen == "auto" and module is None and not wheel_mismatch() and _has_several_ranks():
        _announce_fallback(f"the native collectives for {library()} were not built")
    return module


@functools.cache
def load() -> ModuleType | None:
    """Return ``paropt_hpc._mpi``, or None if it was not built; starts MPI.

    Of a manylinux wheel, return the module for the ABI of the loaded library, or None if none fits.
    Any other module that was built against another MPI than mpi4py's raises MPIMismatchError.
    """
    from mpi4py import MPI

    if importlib.util.find_spec(_MODULE) is None:
        return (module := _from_wheel()[0]) and with_isa(module)
    try:
        module = import_extension("_mpi")
    except ImportError as error:
        raise _mismatch(f"an MPI that cannot be loaded ({error})") from error
    # The order matters: a module built for another family of MPI must not call MPI.
    if not _has_loaded_abi(module) or (MPI.Is_initialized() and not module.mpi_initialized()):
        raise _mismatch(module.built_with())
    module.set_bfloat16(np.dtype(ml_dtypes.bfloat16))
    return with_isa(module)


def library() -> str:
    """Return name and version of the MPI library that mpi4py has loaded; starts MPI."""
    from mpi4py import MPI

    return library_name(MPI.Get_library_version())


@functools.cache
def is_open_mpi() -> bool:
    """Return whether mpi4py has loaded Open MPI or a vendor's build of it; starts MPI."""
    from mpi4py import MPI

    return _address(MPI, "ompi_mpi_comm_world") is not None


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
    if family == "Open MPI":
        # Versions 3 to 5 are libmpi.so.40. The version numbers of vendors say nothing about that.
        return None if re.match(r"Open MPI v(?![345]\.)\d+\.", name) else "openmpi"
    return "mpich" if family == "MPICH" else None


def _has_several_ranks() -> bool:
    from mpi4py import MPI

    return MPI.Is_initialized() and not MPI.Is_finalized() and MPI.COMM_WORLD.Get_size() > 1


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


def _has_loaded_abi(module: ModuleType) -> bool:
    """Return whether a module was compiled for the ABI of the loaded library; it calls no MPI."""
    from mpi4py import MPI

    if family := re.match("MPICH|Open MPI|MPI ABI", module.built_with()):
        return family[0] == _loaded_family()
    # Nothing is known of other headers, so both must be linked to the very same library.
    return _address(module, "PMPI_Init") == _address(MPI, "PMPI_Init")


def _loaded_family() -> str:
    """Return the name of the loaded library's binary interface; empty for an unknown one."""
    from mpi4py import MPI

    # (-1, -1) unless mpi4py itself was built against the standard ABI of MPI 5, as 4.1 can be.
    if hasattr(MPI, "Get_abi_version") and MPI.Get_abi_version()[0] > 0:
        return "MPI ABI"
    if MPI.COMM_WORLD.handle == _MPICH_COMM_WORLD:
        return "MPICH"
    return "Open MPI" if is_open_mpi() else ""


def _address(module: ModuleType, symbol: str) -> int | None:
    """Return the address of a symbol in the libraries that an extension module is linked to."""
    found = getattr(ctypes.CDLL(module.__file__, os.RTLD_NOLOAD), symbol, None)
    return None if found is None else ctypes.cast(found, ctypes.c_void_p).value
