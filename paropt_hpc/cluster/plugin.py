"""How srun reaches the MPI library of this environment."""

import contextlib
import logging
import re
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path

from paropt_hpc.cluster import clients
from paropt_hpc.cluster.directives import long_options
from paropt_hpc.comm import mpich_wheel
from paropt_hpc.comm.core._duplex import active_ports
from paropt_hpc.comm.core._network import needs_verbs
from paropt_hpc.comm.launcher import srun_plugin

_log = logging.getLogger(__name__)

# The options and variables by which srun starts its tasks in a container.
_CONTAINER = re.compile(r"container(-.*)?|SRUN_CONTAINER(_ID)?|PYXIS_CONTAINER_(IMAGE|NAME)")


def plugin_of_library() -> str | None:
    """Return the value of ``srun --mpi=``, None for no library or an unknown one; starts no MPI."""
    with contextlib.suppress(ImportError):
        import mpi4py

        mpi4py.rc.initialize = False  # its name is enough; MPI may not start on a login node
    plugin = srun_plugin()
    return plugin and _at_this_site(plugin)


def default_plugin() -> str | None:
    """Return the site's ``MpiDefault``, None if Slurm does not tell it."""
    default = re.search(r"MpiDefault *= *(\w+)", clients.ask("scontrol", "show", "config").stdout)
    return default[1] if default else None


def pmi2_variables(
    command: Sequence[str], environ: Mapping[str, str], srun_options: Sequence[str] = ()
) -> dict[str, str]:
    """Return the variables that a command still needs to start under ``srun --mpi=pmi2``."""
    # Not at the top: every helper process of a job imports this module.
    from paropt_hpc.cluster.command_library import uses_mpich_wheel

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
    from paropt_hpc.cluster.command_library import uses_mpich_wheel

    if environ.get(mpich_wheel.NETMOD) != "ofi" or environ.get("FI_PROVIDER"):
        return []
    ports = [str(port) for port in active_ports() if needs_verbs(port)]
    return ports if ports and (mpich_wheel.MARK in environ or uses_mpich_wheel(command)) else []


def _at_this_site(plugin: str) -> str:
    """Return the plugin, or the site's default if srun certainly lacks it."""
    listed = clients.ask("srun", "--mpi=list")  # older releases answer on stderr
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
