"""How long a message should be, for a link in both directions and for UCX over TCP.

A library announces a long message, and sends it when the receiver has answered. Over Open MPI's
TCP, that answer queues behind all data that the receiver is sending, so the two directions take
turns. Messages below the eager limit need no answer, but cost more processor time.

UCX receives a message of up to about 3 MB into a buffer of its own, and copies it from there. That
is cheapest for a message that fits one such buffer of 64 KB. Open MPI's own TCP transport receives
long messages in place, and gets slower with short ones.
"""

from __future__ import annotations

import os
import zlib
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from paropt_hpc.comm.core import native
from paropt_hpc.comm.core.fabric import Network, Port, network_with, ports_below, uses_ucx

if TYPE_CHECKING:
    from mpi4py import MPI


UNLIMITED = 1 << 30
_EAGER_LIMIT, _HEADER = 64 * 1024, 1024  # Open MPI's default for TCP, and room for its header
_keys: list[int] = []
_DEVICES = Path("/sys/class")

_UCX_FRAGMENT = 63 * 1024  # leaves room for a header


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


def fragment_bytes(comm: MPI.Intracomm) -> int:
    """Return the length into which segments are cut, or 0 if they travel whole; collective."""
    from mpi4py import MPI

    is_tcp = uses_ucx() and not uses_fabric()
    own = np.array([is_tcp, zlib.crc32(MPI.Get_processor_name().encode())], np.int64)
    comm.Allgather(own, rows := np.empty((comm.Get_size(), 2), np.int64))
    are_tcp, hosts = rows.T
    return _UCX_FRAGMENT if are_tcp.all() and (hosts != hosts[0]).any() else 0
