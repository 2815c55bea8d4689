"""The sum of a vector inside each node."""

import numpy as np
import pytest

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import RankFailed
from paropt_hpc.exchange import FewBits
from paropt_hpc.exchange.hierarchical.layout import Nodes
from paropt_hpc.exchange.hierarchical.node_sum import NodeSum

pytestmark = [pytest.mark.mpi(min_size=3), pytest.mark.ranks(3, gate=(4,))]


def test_a_gradient_of_another_length_is_refused(world):
    exchange = FewBits(comm := Communicator(world, node_size=2))
    exchange.start(9000, np.dtype("f4"))
    world.Barrier()
    with pytest.raises((ValueError, RankFailed), match=r"must have the shape \(9000,\)"):
        exchange.finish(np.ones(8000, np.float32))
    world.Barrier()
    comm.abandon()


@pytest.mark.mpi(min_size=4)
def test_all_ranks_help_to_sum_a_share_that_one_rank_owns(comm):
    peers = NodeSum(comm, Nodes([0] * comm.size, comm.rank))
    shares = [slice(0, 9000), *[slice(9000, 9000)] * (comm.size - 1)]
    own = peers.reduce(np.arange(9000, dtype=np.float32), shares)
    np.testing.assert_array_equal(own, comm.size * np.arange(9000)[shares[comm.rank]])


def test_an_old_state_of_other_ranks_leaves_the_nodes_as_they_are(world):
    with Communicator(world, node_size=2) as comm:
        (exchange := FewBits(comm)).start(9000, np.dtype("f4"))
        before = exchange.state_dict()
        exchange.load_state_dict({"few_bits": {"ranks": world.size + 1}})
        np.testing.assert_equal(exchange.state_dict(), before)
