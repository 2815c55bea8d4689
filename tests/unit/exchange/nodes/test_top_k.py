"""State, memory traffic and bytes of hierarchical Top-k on two nodes of 1, 4 and 32 ranks."""

import json
import os
import subprocess
import sys
from unittest.mock import patch

import numpy as np
import pytest

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.core import native
from paropt_hpc.compress import TopK
from paropt_hpc.exchange.sparse import SparseConfig
from paropt_hpc.kernels import topk

N = 2**19


def counted_step(comm):
    """Return what this rank keeps, reads or writes, and sends in its second step."""
    exchange = SparseConfig(hierarchical=True).build(comm, TopK(0.01))
    exchange.start(N, np.dtype("f4"))
    first, second = np.random.default_rng(comm.rank).standard_normal((2, N), "f4")
    exchange.finish(first)
    before = native.load().counts()
    with patch.object(topk, "select", wraps=topk.select) as select:
        exchange.finish(second)
    sent, _, messages, _, touched = np.subtract(native.load().counts(), before).tolist()
    for (vector, k, *residual), _ in select.call_args_list:
        touched += vector.nbytes * (1 + 2 * len(residual)) + 8 * k
    state = sum(
        np.asarray(v).nbytes for part in exchange.state_dict().values() for v in part.values()
    )
    return {"state": state, "memory": touched, "sent": sent, "messages": messages}


def main():
    from mpi4py import MPI

    world, found = MPI.COMM_WORLD, []
    for per_node in 1, 4, 32:
        if part := world.Split(0 if world.rank < 2 * per_node else MPI.UNDEFINED):
            with Communicator(part, node_size=per_node, check=False) as comm:
                found.append(part.gather(counted_step(comm)))
    if world.rank == 0:
        print(json.dumps(found))


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_larger_nodes_divide_the_state_and_add_no_traffic():
    launcher = [os.environ.get("PAROPT_MPIEXEC", "mpiexec"), "-n", "64"]
    output = subprocess.check_output([*launcher, sys.executable, "-m", "mpi4py", __file__])
    one, four, many = json.loads(output)

    def ratio(name, over_ranks, ranks, baseline):
        return over_ranks(rank[name] for rank in ranks) / over_ranks(
            rank[name] for rank in baseline
        )

    assert ratio("state", max, many, four) <= 0.15
    assert ratio("memory", max, many, four) <= 1.1
    for ranks in four, many:
        assert ratio("sent", sum, ranks, one) <= 1.01
        assert ratio("messages", sum, ranks, one) == 1


if __name__ == "__main__":
    main()
