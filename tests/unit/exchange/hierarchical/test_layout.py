"""How the ranks of a node divide a gradient."""

import math
import os
import subprocess
import sys
from itertools import pairwise

import pytest

from paropt_hpc.exchange.hierarchical.layout import Nodes
from paropt_hpc.exchange.low_rank import bit_budget

ON_TWO_NODES = """
import numpy as np
from mpi4py import MPI
from paropt_hpc.comm import Communicator
from paropt_hpc.exchange import FewBits

with Communicator(MPI.COMM_WORLD, node_size=8) as comm:
    exchange, gradient = FewBits(comm, 4), np.full(1 << 18, comm.rank, np.float32)
    exchange.start(gradient.size, gradient.dtype)
    exchange.finish(gradient)
    assert np.allclose(gradient, 7.5, rtol=0.02)
    sent = MPI.COMM_WORLD.allreduce(comm.traffic.bytes_sent)
    if comm.rank == 0:
        print(sent / (2 * gradient.nbytes))
"""


@pytest.mark.slow
def test_nodes_of_8_ranks_send_an_eighth_of_the_dense_bytes():
    launcher = [os.environ.get("PAROPT_MPIEXEC", "mpiexec"), "-n", "16", sys.executable]
    output = subprocess.check_output([*launcher, "-m", "mpi4py", "-c", ON_TWO_NODES], timeout=200)
    assert 0.125 <= float(output) <= 0.14


def layouts_of(shapes, count):
    regions = bit_budget.consecutive(shapes)
    shares = bit_budget.shares_of(regions, count)
    assert len(shares) <= count
    assert (shares[0].start, shares[-1].stop) == (0, sum(map(math.prod, shapes)))
    assert all(one.stop == following.start for one, following in pairwise(shares))
    layouts = [bit_budget.layout_of(bit_budget.within(regions, one), 1) for one in shares]
    assert [one.entries() for one in layouts] == [one.stop - one.start for one in shares]
    return layouts


@pytest.mark.parametrize("count", [1, 2, 3, 8, 128])
def test_top_k_keeps_matrices_whole(count):
    shapes = [(0, 3), (96, 128), (96,), (), (3, 64, 80), (20001,), (32, 16, 3, 3), (5, 0)]

    def matrices(layouts):
        return sorted(one[1:] for each in layouts for one in each.stacks for _ in one.starts)

    whole = bit_budget.layout_of(bit_budget.consecutive(shapes), 1)
    assert matrices(layouts_of(shapes, count)) == matrices([whole])


@pytest.mark.parametrize("shapes", [[(50257, 768)], [(768, 768)] * 12, [(39_000_001,)]])
def test_top_k_spreads_a_large_model_evenly(shapes):
    entries = [one.entries() for one in layouts_of(shapes, 6)]
    assert max(entries) < 1.01 * sum(entries) / 6


def test_the_smallest_node_sets_the_shares():
    nodes = Nodes([0, 1, 0, 1, 0], rank=2)
    assert nodes.alike(nodes.local_ranks) == [2, 3]
    assert nodes.shards_of(8192) == [slice(0, 4096), slice(4096, 8192), slice(0, 0)]
