"""Whether the MPI library reaches other hosts over TCP or over RDMA, and by which ports.

No library tells that, so it is inferred from the host's ports and the library's variables. A wrong
guess changes the length and the number of messages, but no result.

These variables of the libraries count:

- ``MPIR_CVAR_CH4_NETMOD``, ``OMPI_MCA_pml``: The package reads them to learn whether the library
  uses UCX, for which sums over TCP take shorter messages.
- ``OMPI_MCA_btl``, ``OMPI_MCA_btl_tcp_eager_limit``: Over TCP, exchanges in both directions keep
  their messages below this limit, in bytes. The package assumes that Open MPI uses TCP if the host
  has no fabric, or if the first variable selects TCP. That variable is ignored if ``OMPI_MCA_pml``
  excludes ``ob1``, as ``ucx`` does.
- ``FI_PROVIDER``: With ``MPIR_CVAR_CH4_NETMOD=ofi``, the package assumes that PyPI's MPICH uses TCP
  even if the host has an InfiniBand or RoCE port, unless this variable selects a provider such as
  ``verbs``.
"""

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from paropt_hpc._util import system_files
from paropt_hpc.comm import mpich_wheel
from paropt_hpc.comm.core import native

# Many Ethernet cards of servers have an RDMA port, but a slow link is worth the work of packing.
_MIN_GIGABITS = 25
# The devices of EFA, Omni-Path and Slingshot, for which libfabric has providers other than verbs.
_OWN_PROVIDERS = "efa", "rdmap", "hfi", "opa", "cxi"
_SOCKET_PROVIDERS = {"tcp", "sockets", "udp", "ofi_rxm", "ofi_rxd", "shm"}


class Port(NamedTuple):
    """An active port, which prints as ``mlx5_0:1 (200 Gbit/s)``."""

    name: str
    gigabits: float | None  # per second; None if the driver does not tell

    def __str__(self) -> str:
        rate = "unknown rate" if self.gigabits is None else f"{self.gigabits:g} Gbit/s"
        return f"{self.name} ({rate})"


def ports_below(devices: Path) -> list[Port]:
    """Return the active ports, and the adapters of Slingshot, which list no state or rate."""
    verbs = [
        Port(f"{port.parent.parent.name}:{port.name}", _gigabits(system_files.read(port / "rate")))
        for port in _listed(devices, "infiniband/*/ports/*")
        if "ACTIVE" in system_files.read(port / "state")
    ]
    return verbs + [Port(adapter.name, None) for adapter in _listed(devices, "cxi/*")]


def _gigabits(rate: str) -> float | None:
    """Return the number of a text such as ``2.5 Gb/sec (1X SDR)``; a rate of 0 is unknown."""
    number = re.match(r"\s*(\d+(?:\.\d+)?) Gb/sec", rate)
    return float(number[1]) or None if number else None


def _listed(devices: Path, pattern: str) -> list[Path]:
    with suppress(OSError):  # a container may hide the folder
        return sorted(devices.glob(pattern))
    return []


class Network(NamedTuple):
    """The network that is assumed, and why."""

    is_fabric: bool
    reason: str

    def __str__(self) -> str:
        return f"{'an RDMA fabric' if self.is_fabric else 'TCP'}, because {self.reason}"


def network_with(ports: list[Port]) -> Network:
    """Return the network of a host with these active ports; starts MPI if one of them is fast."""
    if not ports:
        return Network(False, "no RDMA port is active")
    fast = [port for port in ports if port.gigabits is None or port.gigabits >= _MIN_GIGABITS]
    if not fast:
        return Network(False, f"the RDMA port {ports[0]} is below {_MIN_GIGABITS} Gbit/s")
    if used := [port for port in fast if not _why_unused(port)]:
        return Network(True, f"the port {used[0]} is active")
    return Network(False, f"{_why_unused(fast[0])}, and leaves the RDMA port {fast[0]} unused")


def uses_ucx() -> bool:
    """Return whether the library is known to send by UCX; starts MPI."""
    if native.is_open_mpi():
        return os.environ.get("OMPI_MCA_pml") == "ucx"  # noqa: SIM112  (case-sensitive)
    return _mpich_module() == "ucx"


def needs_verbs(port: Port) -> bool:
    """Return whether libfabric reaches a port only by its provider for verbs."""
    return not port.name.startswith(_OWN_PROVIDERS)


def _why_unused(port: Port) -> str:
    """Return what is known to keep the library from a port; empty if nothing is."""
    if native.is_open_mpi():
        return "OMPI_MCA_btl selects TCP" if _is_btl_tcp() else ""
    if _mpich_module() != "ofi" or not mpich_wheel.is_used():
        return ""
    if providers := os.environ.get("FI_PROVIDER", "").lower():
        if set(re.split("[,;]", providers)) <= _SOCKET_PROVIDERS:
            return "FI_PROVIDER selects sockets"
        if not providers.startswith("^"):  # a list of exclusions leaves the choice to MPICH
            return ""
    if not needs_verbs(port):
        return ""
    return f"PyPI's MPICH prefers sockets to verbs with {mpich_wheel.NETMOD}=ofi"


def _is_btl_tcp() -> bool:
    """Return whether Open MPI is set to use its TCP transport, which only the pml ob1 does."""
    layers = os.environ.get("OMPI_MCA_pml", "")  # noqa: SIM112  (case-sensitive)
    transports = os.environ.get("OMPI_MCA_btl", "")  # noqa: SIM112  (case-sensitive)
    allows_ob1 = not layers or ("ob1" in layers) != layers.startswith("^")
    return allows_ob1 and "tcp" in transports and not transports.startswith("^")


def _mpich_module() -> str:
    """Return the network module of MPICH's device ch4; empty for other libraries."""
    from mpi4py import MPI

    default = re.search(r"Device:\s*ch4:(\w+)", MPI.Get_library_version())
    return (os.environ.get(mpich_wheel.NETMOD) or default[1]).lower() if default else ""
