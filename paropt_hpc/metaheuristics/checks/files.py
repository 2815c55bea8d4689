"""The files that a function or a program may read, as far as its texts name them."""

import os
import re
import shutil
import tempfile
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import chain, islice
from pathlib import Path

_MAX_NAMES = 2000  # of a script or a function; more are data, which name no files
MAX_FILES = 2000
_MAX_SCRIPTS = 16  # each word of theirs costs a call to the file server
_MAX_READ = 64 << 20  # bytes; a larger file is known by its size and its time
_MAX_SCRIPT = 256 << 10
_IMPORT = re.compile(rb"(?m)^\s*(?:from|import) +(\w[\w.]*)")
_WORD = re.compile(rb"[\w./~+@-]+")
# Each rank looks at these, so they must not burden the file server.
_FEW_NAMES, _FEW_FILES = 100, 16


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
