"""How srun reaches the MPI library of this environment."""

import contextlib
import logging
import re
import shutil
from pathlib import Path

from paropt_hpc.cluster import clients
from paropt_hpc.comm.launcher import srun_plugin

__all__ = ["plugin_of_library", "pmi2_library"]

_log = logging.getLogger(__name__)


def plugin_of_library() -> str | None:
    """Return the value of ``srun --mpi=``, None for no library or an unknown one; starts no MPI."""
    with contextlib.suppress(ImportError):
        import mpi4py

        mpi4py.rc.initialize = False  # its name is enough; MPI may not start on a login node
    plugin = srun_plugin()
    return plugin and _at_this_site(plugin)


def _at_this_site(plugin: str) -> str:
    """Return the plugin, or the site's default if srun certainly lacks it."""
    listed = clients.ask("srun", "--mpi=list")  # older releases answer on stderr
    offered = re.findall(r"^(?:srun:)?\s*(\w+)$", f"{listed.stdout}\n{listed.stderr}", re.MULTILINE)
    if listed.returncode or not offered or plugin in offered:
        return plugin
    if versions := [name for name in offered if name.startswith(f"{plugin}_v")]:
        return str(max(versions))
    lack = f"srun has no plugin {plugin} for this MPI library, only {', '.join(offered)}"
    default = re.search(r"MpiDefault *= *(\w+)", clients.ask("scontrol", "show", "config").stdout)
    if default is None or default[1] == "none":  # with which every rank would run alone
        _log.warning("%s; load the site's MPI library, or choose one by --mpi", lack)
        return plugin
    _log.warning("%s; using the site's default, %s. Choose another by --mpi", lack, default[1])
    return default[1]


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
