"""How long a message may be if a link is to stay busy in both directions.

A library announces a long message, and sends it when the receiver has answered. Over Open MPI's
TCP, that answer queues behind all data that the receiver is sending, so the two directions take
turns. Messages below the eager limit need no answer, but cost more processor time.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from paropt_hpc.comm.core import native
from paropt_hpc.comm.core._network import Network, network_with
from paropt_hpc.comm.core._rdma_ports import Port, ports_below

if TYPE_CHECKING:
    from mpi4py import MPI

UNLIMITED = 1 << 30
_EAGER_LIMIT, _HEADER = 64 * 1024, 1024  # Open MPI's default for TCP, and room for its header
_keys: list[int] = []
_DEVICES = Path("/sys/class")


def duplex_bytes(comm: MPI.Intracomm) -> int:
    """Return the limit for a communicator, the same on all ranks; the first call is collective."""
    from mpi4py import MPI

    if comm.Get_attr(_key()) is None and not native.is_open_mpi():
        comm.Set_attr(_key(), UNLIMITED)
    if comm.Get_attr(_key()) is None:
        host = comm.Split_type(MPI.COMM_TYPE_SHARED)
        own = UNLIMITED if host.Get_size() == comm.Get_size() else _limit_between_hosts()
        host.Free()
        comm.Allgather(np.array(own), limits := np.full(comm.Get_size(), own))
        comm.Set_attr(_key(), int(limits.min()))
    return int(comm.Get_attr(_key()) or UNLIMITED)


def active_ports() -> list[Port]:
    """Return this host's active RDMA ports, whatever their rate; starts no MPI."""
    return ports_below(_DEVICES)


def assumed_network() -> Network:
    """Return what the library is taken to use between this host and others, and why."""
    return network_with(active_ports())


def uses_fabric() -> bool:
    """Return whether that is an RDMA fabric."""
    return assumed_network().is_fabric


def _limit_between_hosts() -> int:
    if uses_fabric():
        return UNLIMITED
    limit = os.environ.get("OMPI_MCA_btl_tcp_eager_limit", "")  # noqa: SIM112  (case-sensitive)
    return max(int(limit) if limit.isdecimal() else _EAGER_LIMIT, 8 * _HEADER) - _HEADER


def _key() -> int:
    from mpi4py import MPI

    if not _keys:  # threads that come here at once must all get the same
        _keys.append(MPI.Comm.Create_keyval())
    return _keys[0]
