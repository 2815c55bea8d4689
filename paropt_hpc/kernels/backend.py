"""Select the implementation of the kernels: native code or the NumPy reference.

Arrays on a GPU go to the CUDA kernels, see `paropt_hpc.kernels.memory`. For all others two
environment variables decide:

``PAROPT_BACKEND``
    ``native`` or ``reference`` forces one; unset selects native code if it was built. ``cuda``
    refuses arrays that are not on a GPU.
``PAROPT_ISA``
    ``baseline``, ``avx2`` or ``avx512`` forces the instruction set of the native code; unset
    selects the best that the processor has. The native collectives read it when they are loaded.

Both are read once, at the first kernel call, because reading the environment can take longer than a
small kernel. After ``implementation.cache_clear()`` the next call reads them again.
"""

import ctypes
import functools
import importlib.util
import os
import sys
from contextlib import suppress
from pathlib import Path
from types import ModuleType

from numpy import dtype, ndarray

from paropt_hpc._util import affinity
from paropt_hpc._util.installed_extensions import why_unused
from paropt_hpc.errors import ConfigError, install_hint

__all__ = [
    "BACKENDS",
    "ISAS",
    "fast_path",
    "implementation",
    "import_extension",
    "name",
    "native_module",
]

BACKENDS = ("native", "reference", "cuda")
ISAS = ("baseline", "avx2", "avx512")

_NATIVE = "paropt_hpc._native"
_LONG_VECTOR = 1 << 18  # entries; no kernel divides fewer
_WIDE_FLOATS = dtype("f4"), dtype("f8")
_BUNDLED_OPENMP = Path("_openmp", "libgomp.so.1")  # beside the modules of a manylinux wheel


@functools.cache
def implementation(*, for_arrays: bool = False) -> ModuleType:
    """Return the module that implements the kernels: ``_native`` or ``reference``.

    With `for_arrays` the call is for arrays on the host, and ``PAROPT_BACKEND=cuda`` is an error.

    Raises
    ------
    ConfigError
        If PAROPT_BACKEND or PAROPT_ISA has an unknown value or one that is not available here.
    """
    forced = os.environ.get("PAROPT_BACKEND", "")
    if forced not in ("", *BACKENDS):
        raise ConfigError(
            f"PAROPT_BACKEND must be native, reference or cuda, got {forced!r}; or unset it"
        )
    if forced == "cuda" and for_arrays:
        raise ConfigError(
            "PAROPT_BACKEND is cuda, but the arrays are not on a GPU; unset it, or copy them there"
        )
    native = None if forced == "reference" else native_module()
    if native is None and forced == "native":
        cause = why_unused() or (
            "the native kernels were not built; "
            f"unset it, or install a C++17 compiler and run {install_hint()}"
        )
        raise ConfigError(f"PAROPT_BACKEND is native, but {cause}")
    return native or importlib.import_module("paropt_hpc.kernels.reference")


def fast_path(array: object, out: object) -> ModuleType | None:
    """Return the native module if it is in use and both are plain NumPy arrays.

    Its ``try_`` functions check such arrays themselves, in a fraction of the time.
    """
    if type(array) is type(out) is ndarray:
        module = implementation(for_arrays=True)
        return module if module.__name__ == _NATIVE else None
    return None


def for_long_vectors(*vectors: object) -> ModuleType | None:
    """Return the native module if its threads would beat NumPy on these vectors.

    They must be alike, contiguous, and of float32 or float64. This never loads OpenMP.
    """
    first = vectors[0]
    if type(first) is not ndarray or first.size < _LONG_VECTOR or first.dtype not in _WIDE_FLOATS:
        return None
    if _NATIVE not in sys.modules or (module := implementation()).__name__ != _NATIVE:
        return None
    are_plain = all(
        type(one) is ndarray
        and one.ndim == 1
        and one.flags.c_contiguous
        and one.flags.aligned
        and (one.size, one.dtype) == (first.size, first.dtype)
        for one in vectors
    )
    return module if are_plain and module.openmp_threads() > 1 else None


def name() -> str:
    """Return ``native`` or ``reference``: the implementation in use."""
    return "native" if implementation().__name__ == _NATIVE else "reference"


def import_extension(module: str) -> ModuleType:
    """Import ``paropt_hpc.<module>``. The calling thread keeps its cores, also if OpenMP loads.

    Other packages may share that runtime, so its threads wait as they do by default. Only if ranks
    share cores or a quota limits them, and unless variables say otherwise, does a team have just
    the rank's share of threads, which sleep at once.
    """
    path = f"paropt_hpc.{module}"
    if module != "_native" or path in sys.modules:
        return importlib.import_module(path)
    with affinity.loading_openmp():
        _prefer_system_openmp()
        return importlib.import_module(path)


def _prefer_system_openmp() -> None:
    """Leave the wheel's OpenMP runtime to machines that have none.

    The first runtime of that name serves the whole process, and libraries that were compiled on
    this machine may need a newer one than the wheel's.
    """
    spec = importlib.util.find_spec("paropt_hpc._native")
    if spec and spec.origin and (Path(spec.origin).parent / _BUNDLED_OPENMP).exists():
        with suppress(OSError):
            ctypes.CDLL(_BUNDLED_OPENMP.name)


@functools.cache
def native_module() -> ModuleType | None:
    """Return the native module with PAROPT_ISA applied, or None if it was not built."""
    try:
        _native = import_extension("_native")
    except ImportError:
        return None
    # BLAS reads its variable when NumPy is imported, so it is too late to set it.
    if affinity.BLAS_TIMEOUT[0] not in os.environ and affinity.blas_threads() > 1:
        _native.watch_cores(max(1, affinity.cores_per_rank(max(affinity.local_sizes))))
    return with_isa(_native)


def with_isa(module: ModuleType) -> ModuleType:
    """Apply PAROPT_ISA to an extension module, each of which keeps its own choice."""
    forced = os.environ.get("PAROPT_ISA", "")
    if forced not in ("", *ISAS):
        raise ConfigError(f"PAROPT_ISA must be one of {', '.join(ISAS)}, got {forced!r}")
    if forced and forced not in module.isas():
        raise ConfigError(
            f"PAROPT_ISA is {forced}, but this processor has only {', '.join(module.isas())}"
        )
    if forced:
        module.set_isa(forced)
    return module
