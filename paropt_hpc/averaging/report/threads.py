"""What keeps threads from their cores, which looks like computation."""

import sys

from paropt_hpc._cores import (
    BLAS_TIMEOUT,
    binding_advice,
    blas_threads,
    cores_per_rank,
    requested_threads,
)
from paropt_hpc.comm import Communicator


def crowding(comm: Communicator) -> str:
    """Return the remark of the first rank that has one; collective."""
    return next(filter(None, comm.gather_texts(_own_remark(comm))), "")


def _own_remark(comm: Communicator) -> str:
    threads, cores = blas_threads(), cores_per_rank(comm.node_size)
    is_as_requested = 0 < requested_threads() <= cores and threads <= cores
    if not is_as_requested and (advice := binding_advice(comm.node_size)):
        return advice
    if threads > (cores := max(1, cores)):
        return (
            f"too many BLAS threads can slow the steps: rank {comm.rank} has {threads}, but cores "
            f"for {cores}, so set OMP_NUM_THREADS={cores} and unset your BLAS's own variable"
        )
    native = sys.modules.get("paropt_hpc._native")
    if native and native.crowded_loops():
        return (
            f"the kernels of rank {comm.rank} kept to one thread while others held their cores; if "
            f"those are OpenBLAS's, start the job with {'='.join(BLAS_TIMEOUT)} or by paropt run"
        )
    return ""
