"""The code and data that a function can reach, without the state of libraries."""

import dis
import gc
import logging
import os
import re
import sys
import sysconfig
import zlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from types import CodeType, FunctionType, ModuleType
from typing import Any

import numpy as np

_LIBRARY = re.compile(rf"(site|dist)-packages|<frozen|{re.escape(sysconfig.get_path('stdlib'))}")
_MAX_ITEMS = 100_000  # objects, and entries of each array

Plain = str | bytes | int | float | complex


def reachable(*roots: Any, is_whole: bool = False) -> Iterator[Any]:
    """Yield objects and all their parts, down to `Plain` values; of large ones only a sample.

    With `is_whole` the values describe a job rather than a rank: nothing is sampled, and Slurm's
    variables, which change with each start, are left out.
    """
    queue, seen = [*roots], set()
    for one in queue:
        with suppress(Exception):  # of a foreign object; even `isinstance` fails for a dead proxy
            if isinstance(one, Plain):
                yield one
            elif id(one) not in seen and (is_whole or len(queue) < _MAX_ITEMS):
                seen.add(id(one))
                yield one
                parts = _parts(one, is_whole)
                queue += parts if is_whole else parts[:: 1 + 10 * len(parts) // _MAX_ITEMS]


def checksum(found: Iterable[Any]) -> int:
    """Return a checksum of the `Plain` values among objects."""
    total = 0
    for one in found:
        if isinstance(one, Plain):
            total = zlib.crc32(one if isinstance(one, bytes) else ascii(one).encode(), total)
    return total


def communicates(one: Any) -> bool:
    """Return whether an object belongs to a library that keeps the rank out of Python's sight."""
    module = vars(one).get("__name__") if isinstance(one, ModuleType) else type(one).__module__
    return module in ("mpi4py.MPI", "torch.distributed")


def _parts(one: Any, is_whole: bool) -> list[Any]:
    """Return what an object consists of."""
    if isinstance(one, FunctionType):
        parts = [one.__closure__, one.__defaults__, one.__kwdefaults__]
        if _LIBRARY.search(one.__code__.co_filename):
            return parts
        return parts + _code_parts(one.__code__, one.__globals__, is_whole)
    if isinstance(one, os.PathLike):
        return [os.fspath(one)]
    if is_whole and isinstance(one, set | frozenset):
        return sorted(one, key=repr)
    if is_whole and type(one) is dict and "__builtins__" not in one:
        return [*one, *one.values()]  # the collector leaves out keys that are text
    is_globals = isinstance(one, dict) and "__builtins__" in one
    if is_globals or isinstance(one, ModuleType | logging.Logger | set | frozenset):
        return []
    if isinstance(one, type):
        is_own = _is_own(sys.modules[one.__module__])
        return [*vars(one).values(), *one.__bases__] if is_own else []
    if hasattr(type(one), "detach") and hasattr(type(one), "cpu"):  # a tensor
        one = one.detach().cpu().numpy()
    if isinstance(one, np.ndarray | np.generic):
        sample = np.ravel(one) if is_whole else np.asarray(one).flat[:: 1 + one.size // _MAX_ITEMS]
        return [
            sample.tolist() if sample.dtype.hasobject else zlib.crc32(sample.view(np.uint8).data)
        ]
    # Numba's functions hold a random identifier.
    return [one.py_func] if "py_func" in getattr(one, "__dict__", ()) else gc.get_referents(one)


def _is_own(module: ModuleType) -> bool:
    file = vars(module).get("__file__")
    return not _LIBRARY.search(file) if file else module.__name__ == "__main__"


def _code_parts(code: CodeType, scope: dict[str, Any], is_whole: bool) -> list[Any]:
    scopes: dict[str, dict[str, Any]] = {"LOAD_GLOBAL": scope, "IMPORT_NAME": sys.modules}
    loads = (one for one in dis.get_instructions(code) if one.opname in scopes)
    named = [scopes[one.opname].get(one.argval) for one in loads]
    for module in [one for one in named if isinstance(one, ModuleType)]:
        members = map(vars(module).get, code.co_names)
        named += [one for one in members if _is_own(module) or isinstance(one, ModuleType)]
    for one in code.co_consts:
        named += _code_parts(one, scope, is_whole) if isinstance(one, CodeType) else [one]
    texts = [one for one in code.co_consts if isinstance(one, str)]
    variables = [os.environ.get(one) for one in texts if not (is_whole and one.startswith("SLURM"))]
    return [code.co_code, code.co_names, *named, *variables]
