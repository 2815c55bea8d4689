"""The code, data and files that a function or a program can reach."""

import dis
import gc
import logging
import os
import re
import shutil
import sys
import sysconfig
import tempfile
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import chain, islice
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any

import numpy as np

_LIBRARY = re.compile(rf"(site|dist)-packages|<frozen|{re.escape(sysconfig.get_path('stdlib'))}")
_MAX_ITEMS = 100_000  # objects, and entries of each array

Plain = str | bytes | int | float | complex

_MAX_NAMES = 2000  # of a script or a function; more are data, which name no files
MAX_FILES = 2000
_MAX_SCRIPTS = 16  # each word of theirs costs a call to the file server
_MAX_READ = 64 << 20  # bytes; a larger file is known by its size and its time
_MAX_SCRIPT = 256 << 10
_IMPORT = re.compile(rb"(?m)^\s*(?:from|import) +(\w[\w.]*)")
_WORD = re.compile(rb"[\w./~+@-]+")
# Each rank looks at these, so they must not burden the file server.
_FEW_NAMES, _FEW_FILES = 100, 16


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


def signatures(names: Iterable[str], run_folder: Path | None) -> list[list[int] | None]:
    """Return the `signature` of the first files that texts name, also in the temporary folder."""
    few = [*islice(dict.fromkeys(names), _FEW_NAMES)]
    with suppress(OSError):  # a folder that cannot be listed; the other ranks are waiting
        files = _named(few, [Path(tempfile.gettempdir())], run_folder or Path(os.devnull))
        return [*map(signature, dict.fromkeys(islice(files, _FEW_FILES)))]
    return []


def inputs(names: Iterable[str], scripts: Iterable[str], run_folder: Path) -> Iterator[Path]:
    """Yield the files that texts name, alone or within a named folder."""
    commands = [word for text in scripts for word in _words(os.fsencode(text))]
    programs = [*map(Path, filter(None, map(shutil.which, commands)))]
    names = [*dict.fromkeys(names)][:_MAX_NAMES]
    names += _paths(" ".join(one for one in names if " " in one).encode(errors="replace"))
    queue = [*programs, *islice(_named([*commands, *names], [], run_folder), MAX_FILES + 1)]
    seen, scanned = {*queue}, 0
    for file in queue:
        yield file
        if scanned < _MAX_SCRIPTS and (content := _script(file)):
            scanned += 1
            found = _named(_paths(content), [file.parent], run_folder)
            new = [one for one in dict.fromkeys(islice(found, MAX_FILES + 1)) if one not in seen]
            seen.update(new)
            queue += new


def _words(content: bytes) -> list[str]:
    return [*map(os.fsdecode, dict.fromkeys(_WORD.findall(content)))]


def _paths(content: bytes) -> list[str]:
    """Return the words that may name a file, and the files of imported Python modules."""
    modules = [f"{name.decode().replace('.', '/')}.py" for name in _IMPORT.findall(content)]
    words = [word for word in _words(content) if any(map(str.isalpha, word))]
    return [*modules, *words][:_MAX_NAMES]


def _script(file: Path) -> bytes:
    """Return the content of a short text, which may be a script; nothing for other files."""
    with suppress(OSError):
        if file.stat().st_size <= _MAX_SCRIPT and b"\0" not in (content := file.read_bytes()):
            return content
    return b""


def _named(names: list[str], homes: list[Path], run_folder: Path) -> Iterator[Path]:
    run_folder, here = run_folder.resolve(), Path.cwd()
    names = [os.path.expanduser(one) if one.startswith("~/") else one for one in names]  # noqa: PTH111
    names = [one for one in names if one.strip("./")]
    folders = [one.resolve() for one in _existing(map(Path, names), Path.is_dir)]
    homes = [*dict.fromkeys([here, *homes, *folders])]
    joined = (home / one.lstrip("/") for home in homes for one in names)
    # The folders around the run also hold its logs and results.
    around = {*run_folder.parents, here, *here.parents}
    listed = (path for one in folders if one not in around for path in one.rglob("*"))
    for path in _existing(chain(map(Path, names), joined, listed), Path.is_file):
        real = path.resolve()
        if not (real.is_relative_to(run_folder) or real.parts[1] in ("proc", "sys")):
            yield path.absolute()


def _existing(paths: Iterable[Path], test: Callable[[Path], bool]) -> Iterator[Path]:
    for path in paths:
        with suppress(OSError, ValueError):  # most texts are no names of files
            if test(path):
                yield path


def signature(file: Path) -> list[int] | None:
    """Return what changes with the content of a file; None if it is empty or cannot be read."""
    with suppress(OSError):
        about = file.stat()
        if about.st_size > _MAX_READ:
            return [about.st_size, about.st_mtime_ns]
        return [about.st_size, zlib.crc32(file.read_bytes())] if about.st_size else None
    return None
