"""Lets ranks on one GPU count as nodes, also for NCCL, which then sends over the loopback.

The GPU serves such ranks in turns. So results, bytes and the times of kernels are those of a
cluster, and the wall time is not.
"""

import os

from mpi4py import MPI

from paropt_hpc.comm import Communicator


def as_nodes(ranks: MPI.Intracomm = MPI.COMM_WORLD) -> Communicator:
    """Return a communicator with a node for each rank; call it before anything uses NCCL."""
    rank = ranks.rank
    os.environ |= {"NCCL_HOSTID": f"node{rank}", "NCCL_SOCKET_IFNAME": "lo", "NCCL_IB_DISABLE": "1"}
    os.environ["GROUP_RANK"] = str(rank)  # by which torchrun tells the nodes apart
    return Communicator(ranks, node_size=1)
