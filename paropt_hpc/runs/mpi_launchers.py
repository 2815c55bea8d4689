"""Finds the launcher that belongs to the MPI library of a program.

Under the launcher of another library, each rank is rank 0 of 1: serial copies run in one folder,
and nothing fails.
"""

import itertools
import logging
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from paropt_hpc._util.subprocesses import run_within
from paropt_hpc.comm.launcher import mpiexec
from paropt_hpc.errors import ConfigError

_LOG = logging.getLogger(__name__)
_LINKED = re.compile(r"(?<= )/.*/libmpi(?:ch)?\.so[.\d]*(?=\s)")
_LOAD_MPI4PY = (
    "import mpi4py; mpi4py.rc.initialize = False; from mpi4py import MPI; "
    "print(open('/proc/self/maps').read())"
)
_MAX_SCRIPT = 1 << 16  # bytes of a script in which programs are sought
_MAX_PROGRAMS = 40  # that are examined
_SECONDS = 20.0  # for a question to a tool


class Family(NamedTuple):
    """MPI libraries whose launchers can start each other's programs."""

    name: str
    #: of its launcher's name on Debian
    suffix: str
    #: of ``srun --mpi=``
    plugin: str
    #: what its launcher prints for ``--version``
    version: str


_OPEN_MPI = Family("Open MPI", ".openmpi", "pmix", "Open MPI|OpenRTE|open-mpi")
_MPICH = Family("MPICH", ".mpich", "pmi2", "HYDRA|Intel")  # also MVAPICH and Intel MPI


class Library(NamedTuple):
    """The MPI library that a program is linked with."""

    program: Path
    path: Path
    family: Family

    def __str__(self) -> str:
        return f"{self.program} uses {self.family.name} ({self.path})"


def find_library(words: Sequence[str], files: Mapping[Path, Path]) -> Library | None:
    """Return the library of the first MPI program that a command, or a script of it, names.

    `files` has the originals of the files in the folder in which the command runs.
    """
    programs = [*itertools.islice(_programs(words, files, set()), _MAX_PROGRAMS)]
    for program in programs:
        if _LINKED.search(linked := _answer("ldd", str(program))):
            return _library(program, linked)
    # Python loads its library later. The mpi4py beside this package has the usual launcher.
    for program in programs:
        if program.name.startswith("python") and program.parent != Path(sys.executable).parent:
            return _library(program, _answer(str(program), "-c", _LOAD_MPI4PY))
    return None


def require_known_launcher(words: Sequence[str], files: Mapping[Path, Path]) -> None:
    """Raise ConfigError unless the usual launcher suits a command without a `find_library`."""
    if os.environ.get("PAROPT_MPIEXEC"):
        return
    for program in itertools.islice(_programs(words, files, set()), _MAX_PROGRAMS):
        if program.name.startswith("python") or _LINKED.search(_answer("ldd", str(program))):
            return
    raise ConfigError(
        f"the MPI library of {words[0]} is unknown, as of a static program or a container, and "
        "a wrong launcher would start serial copies; set objective.launcher to its mpiexec, or "
        'in a Slurm job to "srun" with the --mpi option that it needs'
    )


def _library(program: Path, loaded: str) -> Library | None:
    """Return the MPI library among the paths in a text; None if it may need another launcher."""
    if (found := _LINKED.search(loaded)) is None:
        return None
    if re.search(r"libopen-pal|libmpi\.so\.[24]0", loaded):
        return Library(program, Path(found[0]), _OPEN_MPI)
    # Cray's MPICH, and one that is built with PMIx, also run under other launchers than Hydra.
    other = "libpmix" in loaded or "cray" in found[0]
    return None if other else Library(program, Path(found[0]), _MPICH)


def _programs(words: Sequence[str], files: Mapping[Path, Path], seen: set[Path]) -> Iterator[Path]:
    """Yield the compiled programs that words name, directly or in shell scripts."""
    for word in words:
        for name in (word, *re.findall(r"[\w./+-]+", word)):
            path = files.get(Path(name)) or Path(shutil.which(name) or name)
            start = b""
            with suppress(OSError, ValueError):  # it is no path
                if path not in seen and path.is_file():
                    seen.add(path)
                    with path.open("rb") as file:
                        start = file.read(_MAX_SCRIPT)
            if start.startswith(b"\x7fELF"):
                yield path
            elif python := re.match(rb"#! ?(?:\S*/env +)?(\S*python[\d.]*)\s", start):
                yield from _programs([os.fsdecode(python[1])], files, seen)
            elif path.suffix == ".sh" or re.match(rb"#!.*sh\b", start):
                script = re.sub(r"(?m)(^|\s)#.*", "", start.decode(errors="replace"))
                yield from _programs(script.split(), files, seen)


def mpiexec_for(library: Library | None, given: str | None) -> list[str]:
    """Return the launcher of a program, outside of Slurm; `given` is ``objective.launcher``."""
    if given is not None:
        words = _words(given)
        if library and (family := _family_of(words)) not in (None, library.family):
            raise ConfigError(
                f"{library}, but objective.launcher = {given!r} belongs to {family.name}, and "
                "would start serial copies of it; name the mpiexec of the program's library"
            )
        return words
    if library is None:
        return mpiexec()
    # A launcher that the user has chosen may be a script of the site, which tells no version.
    if os.environ.get("PAROPT_MPIEXEC") and _family_of(mpiexec()) in (None, library.family):
        return mpiexec()
    for words in _candidates(library):
        if _family_of(words) == library.family:
            _LOG.info("%s, so %s starts it", library, shlex.join(words))
            return words
    raise ConfigError(
        f"{library}, but no mpiexec of that library is on PATH, and another one would start "
        'serial copies; load its module, or set objective.launcher = "/path/to/mpiexec"'
    )


def _candidates(library: Library) -> Iterator[list[str]]:
    """Yield launchers, first those that were installed with the library."""
    near = [folder / "bin" for folder in library.path.resolve().parents[1:3]]
    for folder in (*near, *map(Path, os.get_exec_path())):
        for name in (f"mpiexec{library.family.suffix}", "mpiexec", "mpirun"):
            if os.access(folder / name, os.X_OK):
                yield [str((folder / name).absolute())]
    with suppress(ConfigError):
        yield mpiexec()


def srun_for(library: Library | None, given: str | None) -> list[str]:
    """Return the launcher of a program in a Slurm job: srun, with the plugin of its library."""
    if given is not None:
        words = _words(given)
        if Path(words[0]).name == "srun":
            return words
        _LOG.warning(
            "in a Slurm job srun starts the program, not objective.launcher = %r; "
            'it may be "srun --mpi=..."', given,
        )  # fmt: skip
    if library is None:
        return ["srun"]
    plugin, chosen = library.family.plugin, os.environ.get("SLURM_MPI_TYPE", "")
    if chosen.startswith(plugin):
        return ["srun"]
    if plugin in _answer("srun", "--mpi=list"):
        return ["srun", f"--mpi={plugin}"]
    if library.family == _OPEN_MPI and chosen in ("", "pmi2"):
        return ["srun"]  # it may be built for PMI-2; otherwise it ends with an error of its own
    raise ConfigError(
        f"{library}, but srun --mpi=list has no plugin {plugin}; "
        'name the right one: objective.launcher = "srun --mpi=..."'
    )


def _words(launcher: str) -> list[str]:
    try:
        words = shlex.split(launcher)
    except ValueError as error:
        raise ConfigError(f"objective.launcher {launcher!r} cannot be split: {error}") from None
    if not words or (found := shutil.which(words[0])) is None:
        raise ConfigError(f"objective.launcher = {launcher!r} is no program; give its path")
    return [str(Path(found).absolute()), *words[1:]]


def _family_of(launcher: list[str]) -> Family | None:
    version = _answer(launcher[0], "--version")
    return next((one for one in (_OPEN_MPI, _MPICH) if re.search(one.version, version)), None)


def _answer(*command: str) -> str:
    """Return what a tool prints; nothing if it is missing or hangs."""
    try:
        return run_within(
            _SECONDS, command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT, text=True, errors="replace",
        ).stdout  # fmt: skip
    except (OSError, subprocess.TimeoutExpired):
        return ""
