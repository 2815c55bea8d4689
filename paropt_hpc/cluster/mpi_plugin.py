"""Chooses the plugin by which srun reaches the MPI library of a command.

The MPICH from PyPI also needs a workaround, which keeps any other MPICH from starting. So it is
applied only to a command that certainly loads that wheel.
"""

import logging
import os
import re
import shutil
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from paropt_hpc.cluster import slurm_commands
from paropt_hpc.cluster.sbatch_options import long_options
from paropt_hpc.comm import mpich_wheel
from paropt_hpc.comm.core.fabric import needs_verbs
from paropt_hpc.comm.core.message_sizes import active_ports
from paropt_hpc.comm.launcher import srun_plugin
from paropt_hpc.runs.mpi_launchers import find_library

# After one of these programs, the MPI library may not be ours, or does not talk to srun.
_OTHER_START = re.compile(
    r"(mpiexec|mpirun)([._](hydra|mpich|openmpi|gforker|rsh))?"
    r"|apptainer|singularity|shifter|enroot|podman(-hpc)?|docker|ch-run|.*\.sif"
    r"|conda|(micro)?mamba|pixi|uv|poetry|pipenv|spack"
)
_SEARCH_PATH = re.compile(r"(PATH|LD_LIBRARY_PATH|MPI4PY_LIBMPI)=.*")
_KEYWORDS = re.compile(r"^\s*((if|then|elif|else|do|\{)\s+)*")
_MAX_SCRIPT = 1 << 16  # bytes of a script that are read

_log = logging.getLogger(__name__)

# The options and variables by which srun starts its tasks in a container.
_CONTAINER = re.compile(r"container(-.*)?|SRUN_CONTAINER(_ID)?|PYXIS_CONTAINER_(IMAGE|NAME)")


def uses_mpich_wheel(command: Sequence[str]) -> bool:
    """Return whether that wheel is the library of a command; by default that is mpi4py's."""
    words = [*_leading_words(command, set())]
    if any(map(_is_other_start, words)):
        return False
    if library := find_library(words, {}):
        return mpich_wheel.is_file(library.path)
    return not any(map(_is_other_python, words)) and mpich_wheel.is_used()


def _leading_words(command: Sequence[str], seen: set[str]) -> Iterator[str]:
    """Yield the words that may name a program, also in scripts.

    Any program may be a wrapper such as ``numactl``, so only Python or a script that starts it
    ends the search.
    """
    for word in command:
        start = _start_of_file(word)
        if _is_other_start(word) or _is_python(word):  # either may be a script itself
            found = [word]
        elif python := re.match(r"#! ?(?:\S*/env +)?(\S*python[\d.]*)\s", start):
            found = [python[1]]
        elif not start and re.search(r"\s", word):  # as after ``bash -c``
            found = [*_words_of_script(word, seen)]
        elif word.endswith(".sh") or re.match(r"#!.*sh\b", start):
            found = [*_words_of_script(start, seen)]
        else:
            found = [word]
        yield from found
        if any(map(_is_python, found)):
            return


def _words_of_script(text: str, seen: set[str]) -> Iterator[str]:
    if text in seen:  # a script may name itself
        return
    seen.add(text)
    for line in re.split(r"[\n;&|()`]", re.sub(r"(?m)(^|\s)#.*|\\\n|[\"']", " ", text)):
        match _KEYWORDS.sub("", line).split():
            case ["source" | ".", file, *_] if _is_our_activation(file):
                pass
            case ["source" | "." | "module" | "ml", *_]:
                yield "PATH="  # it may change the paths of programs and libraries
            case ["cd" | "echo" | "printf" | "mkdir", *_]:
                pass
            case words:
                yield from _leading_words(words, seen)


def _is_other_start(word: str) -> bool:
    if "=" in word or " " in word:  # an assignment, an option or a line of shell
        return bool(_SEARCH_PATH.fullmatch(word))
    return bool(_OTHER_START.fullmatch(Path(word).name))


def _is_our_activation(file: str) -> bool:
    path = os.path.expandvars(re.sub("^~/", "$HOME/", file))
    return os.path.realpath(path) == os.path.realpath(Path(sys.prefix, "bin", "activate"))


def _is_python(word: str) -> bool:
    return bool(re.fullmatch(r"(\S*/)?python[\d.]*", word))


def _is_other_python(word: str) -> bool:
    path = shutil.which(word) if _is_python(word) else None
    if path is None or _start_of_file(path).startswith("#!"):  # a shim, as that of pyenv
        return False
    return not Path(path).parent.samefile(Path(sys.executable).parent)


def _start_of_file(word: str) -> str:
    """Return the beginning of the file that a word names; empty if there is none."""
    with suppress(OSError, ValueError):  # it is no path
        path = Path(shutil.which(word) or word)
        if path.is_file():
            with path.open("rb") as file:
                return file.read(_MAX_SCRIPT).decode(errors="replace")
    return ""


def plugin_of_library() -> str | None:
    """Return the value of ``srun --mpi=``, None for no library or an unknown one; starts no MPI."""
    with suppress(ImportError):
        import mpi4py

        mpi4py.rc.initialize = False  # its name is enough; MPI may not start on a login node
    plugin = srun_plugin()
    return plugin and _at_this_site(plugin)


def default_plugin() -> str | None:
    """Return the site's ``MpiDefault``, None if Slurm does not tell it."""
    config = slurm_commands.ask("scontrol", "show", "config").stdout
    default = re.search(r"MpiDefault *= *(\w+)", config)
    return default[1] if default else None


def pmi2_variables(
    command: Sequence[str], environ: Mapping[str, str], srun_options: Sequence[str] = ()
) -> dict[str, str]:
    """Return the variables that a command still needs to start under ``srun --mpi=pmi2``."""
    variables = {}
    if "I_MPI_PMI_LIBRARY" not in environ and (library := pmi2_library()):
        variables["I_MPI_PMI_LIBRARY"] = library  # other MPIs ignore it
    in_container = any(map(_CONTAINER.fullmatch, [*long_options(srun_options), *environ]))
    if mpich_wheel.NETMOD not in environ and not in_container and uses_mpich_wheel(command):
        variables |= mpich_wheel.WORKAROUND
    return variables


def unused_ports(command: Sequence[str], environ: Mapping[str, str]) -> list[str]:
    """Return this host's active RDMA ports if the workaround keeps a command away from them.

    Over libfabric, the wheel prefers sockets to verbs, unless the user names a provider.
    """
    if environ.get(mpich_wheel.NETMOD) != "ofi" or environ.get("FI_PROVIDER"):
        return []
    ports = [str(port) for port in active_ports() if needs_verbs(port)]
    return ports if ports and (mpich_wheel.MARK in environ or uses_mpich_wheel(command)) else []


def _at_this_site(plugin: str) -> str:
    """Return the plugin, or the site's default if srun certainly lacks it."""
    listed = slurm_commands.ask("srun", "--mpi=list")  # older releases answer on stderr
    offered = re.findall(r"^(?:srun:)?\s*(\w+)$", f"{listed.stdout}\n{listed.stderr}", re.MULTILINE)
    if listed.returncode or not offered or plugin in offered:
        return plugin
    if versions := [name for name in offered if name.startswith(f"{plugin}_v")]:
        return str(max(versions))
    lack = f"srun has no plugin {plugin} for this MPI library, only {', '.join(offered)}"
    default = default_plugin()
    if default is None or default == "none":  # with which every rank would run alone
        _log.warning("%s; load the site's MPI library, or choose one by --mpi", lack)
        return plugin
    _log.warning("%s; using the site's default, %s. Choose another by --mpi", lack, default)
    return default


def pmi2_library() -> str | None:
    """Return the path of Slurm's ``libpmi2``, without which Intel MPI does not reach srun."""
    srun = Path(shutil.which("srun") or "/usr/bin/srun").resolve()
    found = (
        library
        for prefix in (srun.parent.parent, Path("/usr"))
        for folder in ("lib64", "lib", "lib/*-linux-gnu")
        for inner in ("", "/slurm", "/slurmpmi")
        for suffix in ("", ".0")
        for library in prefix.glob(f"{folder}{inner}/libpmi2.so{suffix}")
    )
    return next(map(str, found), None)
