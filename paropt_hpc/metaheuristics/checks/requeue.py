"""``job-checks.json``: lets a requeued job skip the checks, if nothing has changed since then.

An evaluation may take a good part of a job's time limit. What a function or a program reads is
unknown, so all files count that its code, its arguments or its scripts name. A doubt costs only
the checks.
"""

import json
import os
import re
import shutil
import sys
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain, islice
from pathlib import Path
from typing import Any

from paropt_hpc.metaheuristics.checks.reachable import checksum, reachable
from paropt_hpc.runs import write_atomically
from paropt_hpc.runs.formats import Format

_FORMAT = Format("job-checks.json")
_MAX_NAMES = 2000  # of a script or a function; more are data, which name no files
_MAX_FILES = 2000
_MAX_SCRIPTS = 16  # each word of theirs costs a call to the file server
_MAX_READ = 64 << 20  # bytes; a larger file is known by its size and its time
_MAX_SCRIPT = 256 << 10
_IMPORT = re.compile(rb"(?m)^\s*(?:from|import) +(\w[\w.]*)")
_WORD = re.compile(rb"[\w./~+@-]+")


class JobChecks:
    """The checks that earlier starts of this Slurm job have made; local.

    Parameters
    ----------
    folder : Path
        The run folder.
    part : int
        The number of this search among those in the folder.
    sources : sequence
        The objective, its data and the settings that belong to it.
    scripts : iterable of str
        Texts that name a program and its files, whose own words may name further ones.
    """

    def __init__(
        self, folder: Path, part: int, sources: Sequence[Any], scripts: Iterable[str]
    ) -> None:
        self._path = folder / (f"job-checks-{part}.json" if part else _FORMAT.name)
        arguments = [word for word in sys.argv[1:] if word != "--resume"]
        found = [*reachable(*sources, arguments, is_whole=True)]
        self._job = {"job": os.environ["SLURM_JOB_ID"], "code": checksum(found)}
        self._restart = int(os.environ.get("SLURM_RESTART_COUNT") or 0)
        names = [one for one in found if isinstance(one, str)]
        files = [*islice(_inputs(names, scripts, folder), _MAX_FILES + 1)]
        self._is_complete = len(files) <= _MAX_FILES
        # An empty file is rather a log that the objective is about to write.
        self._files = {str(one): mark for one in files if (mark := _signature(one))}

    def passed(self) -> dict[str, Any] | None:
        """Return what `save` has got before a requeue; None if anything has changed."""
        with suppress(OSError, ValueError, LookupError, TypeError):
            stored = _FORMAT.read(json.loads(self._path.read_bytes()), self._path)
            is_requeued = self._job.items() <= stored.items() and stored["restart"] < self._restart
            files = dict(stored["files"]).items()
            if is_requeued and all(_signature(Path(name)) == mark for name, mark in files):
                return dict(stored["results"])
        return None

    def save(self, results: dict[str, Any]) -> None:
        """Note that the checks have passed, with their results as JSON values."""
        if not self._is_complete:
            self._path.unlink(missing_ok=True)
            return
        content = self._job | {"restart": self._restart, "files": self._files, "results": results}
        write_atomically(self._path, json.dumps(_FORMAT.stamped(content), indent=1) + "\n")


def _inputs(names: Iterable[str], scripts: Iterable[str], run_folder: Path) -> Iterator[Path]:
    """Yield the files that texts name, alone or within a named folder."""
    commands = [word for text in scripts for word in _words(os.fsencode(text))]
    programs = [*map(Path, filter(None, map(shutil.which, commands)))]
    names = [*dict.fromkeys(names)][:_MAX_NAMES]
    names += _paths(" ".join(one for one in names if " " in one).encode(errors="replace"))
    queue = [*programs, *islice(_named([*commands, *names], [], run_folder), _MAX_FILES + 1)]
    seen, scanned = {*queue}, 0
    for file in queue:
        yield file
        if scanned < _MAX_SCRIPTS and (content := _script(file)):
            scanned += 1
            found = _named(_paths(content), [file.parent], run_folder)
            new = [one for one in dict.fromkeys(islice(found, _MAX_FILES + 1)) if one not in seen]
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
    names = [one.replace("~", str(Path.home()), one.startswith("~/")) for one in names]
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


def _signature(file: Path) -> list[int] | None:
    """Return what changes with the content of a file; None if it is empty or cannot be read."""
    with suppress(OSError):
        about = file.stat()
        if about.st_size > _MAX_READ:
            return [about.st_size, about.st_mtime_ns]
        return [about.st_size, zlib.crc32(file.read_bytes())] if about.st_size else None
    return None
