"""Notices that the ranks of `minimize` have passed different functions or data.

A checksum costs no evaluation, but proves nothing: ranks may differ in a scratch folder or a random
generator. So only different values at one point are an error.
"""

import dis
import gc
import logging
import re
import sys
import sysconfig
import zlib
from contextlib import suppress
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError, on_every_rank
from paropt_hpc.metaheuristics.scipy_api._wording import ALONE
from paropt_hpc.metaheuristics.scipy_api.user_function import UserFunction
from paropt_hpc.metaheuristics.space import Rows

_log = logging.getLogger(__name__)
_LIBRARY = re.compile(rf"(site|dist)-packages|<frozen|{re.escape(sysconfig.get_path('stdlib'))}")
_RANK = {"rank", "Get_rank", "get_rank", "environ", "getenv"}  # by which code learns its rank
_MAX_ITEMS = 100_000  # objects in a checksum, and entries of each array
_CHEAP = 0.01  # seconds for a call
_REPEATS = 8  # calls that tell noise from a difference
_RTOL, _ATOL = 1e-5, 1e-12  # nodes round differently


def may_differ(function: UserFunction, comm: Communicator) -> bool:
    """Return whether the code or data that a function can reach differ among ranks; collective."""
    if comm.size == 1:
        return False
    queue: list[Any] = [function.f, function.args, function.constraints.each, str(Path.cwd())]
    checksum, seen = 0, set()
    for one in queue:
        if isinstance(one, str | bytes | int | float | complex):
            checksum = zlib.crc32(one if isinstance(one, bytes) else ascii(one).encode(), checksum)
        elif id(one) not in seen and len(queue) < _MAX_ITEMS:
            seen.add(id(one))
            with suppress(Exception):  # of a foreign object
                parts = _parts(one, comm.rank)
                queue += parts[:: 1 + 10 * len(parts) // _MAX_ITEMS]
    return len({*comm.gather_scalars(checksum)}) > 1


def _parts(one: Any, rank: int) -> list[Any]:
    """Return what an object consists of, without the state of libraries."""
    if isinstance(one, FunctionType):
        parts = [one.__closure__, one.__defaults__, one.__kwdefaults__]
        if _LIBRARY.search(one.__code__.co_filename):
            return parts
        return parts + _code_parts(one.__code__, one.__globals__, rank)
    is_globals = isinstance(one, dict) and "__builtins__" in one
    if is_globals or isinstance(one, ModuleType | logging.Logger | set | frozenset):
        return []
    if isinstance(one, type):
        is_own = _is_own(sys.modules[one.__module__])
        return [*vars(one).values(), *one.__bases__] if is_own else []
    if hasattr(type(one), "detach") and hasattr(type(one), "cpu"):  # a tensor
        one = one.detach().cpu().numpy()
    if isinstance(one, np.ndarray | np.generic):
        sample = np.asarray(one).flat[:: 1 + one.size // _MAX_ITEMS]
        return [sample.tolist() if sample.dtype.hasobject else sample.tobytes()]
    # Numba's functions hold a random identifier.
    return [one.py_func] if "py_func" in getattr(one, "__dict__", ()) else gc.get_referents(one)


def _is_own(module: ModuleType) -> bool:
    file = vars(module).get("__file__")
    return not _LIBRARY.search(file) if file else module.__name__ == "__main__"


def _code_parts(code: CodeType, scope: dict[str, Any], rank: int) -> list[Any]:
    loads = (one for one in dis.get_instructions(code) if one.opname == "LOAD_GLOBAL")
    named = [scope.get(one.argval) for one in loads]
    modules = [vars(one) for one in named if isinstance(one, ModuleType) and _is_own(one)]
    named += [module.get(name) for module in modules for name in code.co_names]
    for one in code.co_consts:
        named += _code_parts(one, scope, rank) if isinstance(one, CodeType) else [one]
    return [code.co_code, code.co_names, rank * bool(_RANK & {*code.co_names}), *named]


def compare_values(function: UserFunction, row: Rows, comm: Communicator, *, noisy: bool) -> None:
    """Raise if the ranks have different values at a row, and warn if they may have; collective."""

    def values() -> Rows:
        return np.array(comm.gather_vectors(function.single()(row[None]).columns()[0].tolist()))

    text = "f or its data differ among the ranks, which is harmless only if its values do not"
    seconds, calls = comm.gather_vectors([function.seconds, function.calls]).sum(axis=0)
    if seconds < _CHEAP * calls:
        if np.allclose(first := values(), first[0], _RTOL, 0):
            return
        repeated = np.array([first, *(values() for _ in range(_REPEATS - 1))])
        noise, gap = np.ptp(repeated, axis=0).max(axis=0), np.ptp(repeated.mean(axis=0), axis=0)
        if (gap <= 2 * noise).all():
            return
        other = int(np.abs(first - first[0]).sum(axis=1).argmax())
        text = f"at the best point f is {first[0]} on rank 0, but {first[other]} on rank {other}"
        if not noisy and (gap > _ATOL + noise / _RTOL).any():
            raise on_every_rank(ConfigError(f"{text}; {ALONE}"))
    if comm.rank == 0:
        _log.warning("%s; %s", text, ALONE)
