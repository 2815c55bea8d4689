"""How long a message should be for UCX over TCP.

UCX receives a message of up to about 3 MB into a buffer of its own, and copies it from there. That
is cheapest for a message that fits one such buffer of 64 KB. Open MPI's own TCP transport receives
long messages in place, and gets slower with short ones.
"""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING

import numpy as np

from paropt_hpc.comm.core._duplex import uses_fabric
from paropt_hpc.comm.core._network import uses_ucx

if TYPE_CHECKING:
    from mpi4py import MPI

_UCX_FRAGMENT = 63 * 1024  # leaves room for a header


def fragment_bytes(comm: MPI.Intracomm) -> int:
    """Return the length into which segments are cut, or 0 if they travel whole; collective."""
    from mpi4py import MPI

    is_tcp = uses_ucx() and not uses_fabric()
    own = np.array([is_tcp, zlib.crc32(MPI.Get_processor_name().encode())], np.int64)
    comm.Allgather(own, rows := np.empty((comm.Get_size(), 2), np.int64))
    are_tcp, hosts = rows.T
    return _UCX_FRAGMENT if are_tcp.all() and (hosts != hosts[0]).any() else 0
