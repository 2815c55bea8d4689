"""Lets ranks share a GPU. NCCL then sends over sockets, and the GPU serves the ranks in turns."""

import os
import sys
from pathlib import Path

_NAMES = "RANK", "PMI_RANK", "OMPI_COMM_WORLD_RANK"
RANK = next((int(os.environ[name]) for name in _NAMES if name in os.environ), 0)
MPIEXEC = os.environ.get("PAROPT_MPIEXEC", str(Path(sys.executable).with_name("mpiexec")))


def pose_as_a_host():
    os.environ |= {"NCCL_HOSTID": f"host{RANK}", "NCCL_MAX_NCHANNELS": "2"}
    for library in "NCCL", "GLOO":
        os.environ[f"{library}_SOCKET_IFNAME"] = "lo"
