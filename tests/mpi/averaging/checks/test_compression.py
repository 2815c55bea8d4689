"""What gives a poor result in a user's loop gets a warning, and what is right gets none."""

import numpy as np
import pytest
from mpi4py import MPI

from paropt_hpc import Averager, Replica
from paropt_hpc.exchange import FewBits
from paropt_hpc.train import SGD, AllReduce, ParameterServer

pytestmark = pytest.mark.ranks(2, gate=(3,))


def said(caplog, words):
    return MPI.COMM_WORLD.allreduce(sum(words in one for one in caplog.messages))


@pytest.mark.parametrize("kind", ["list", "vector", "short arrays", "replica"])
@pytest.mark.parametrize(("bits", "share", "warns"), [(2, 0.05, 1), (2, 0.9, 0), (4, 0.05, 0)])
def test_two_bits_warn_once_of_zeros(comm, caplog, kind, bits, share, warns):
    random = np.random.default_rng(comm.rank)
    arrays = [random.normal(size=8192) * (random.random(8192) < share), random.normal(size=50_000)]
    if kind == "short arrays":
        arrays = np.split(arrays[0], 8)
    if kind == "replica":
        step = Replica(AllReduce(comm, exchange=FewBits(comm, bits)), [x * 0 for x in arrays]).step
    else:
        step = Averager(comm, bits=bits)
    for _ in range(5):
        step(arrays[0] if kind == "vector" else [one.copy() for one in arrays])
    assert said(caplog, "no code for zero") == warns * (comm.size > 1)


def test_a_first_gradient_of_zeros_is_not_sparse(comm, caplog):
    average = Averager(comm, bits=2)
    for step in range(5):
        average(np.full(8192, float(step)))
    assert not said(caplog, "no code for zero")


@pytest.mark.parametrize("bits", [None, 4])
def test_compression_warns_inside_scipy(comm, caplog, bits):
    minimize = pytest.importorskip("scipy.optimize").minimize
    average, limits = Averager(comm, bits=bits), {"maxiter": 1}
    minimize(lambda x: (x @ x, average(2 * x)), np.ones(8192), (), "L-BFGS-B", True, options=limits)
    assert said(caplog, "relies on exact gradients") == bool(bits and comm.size > 1)


@pytest.mark.mpi(min_size=2)
def test_a_checkpoint_inside_the_servers_loop_gets_a_warning(comm, caplog):
    replica = Replica(ParameterServer(comm, SGD(0.1, 0.9)), [np.ones(10)])
    for _ in replica.tasks(3):
        replica.step([np.ones(10)])
        replica.state_dict()
    assert said(caplog, "lacks the server's updates") == 1


@pytest.mark.filterwarnings("ignore::PendingDeprecationWarning")
def test_looking_for_zeros_takes_a_matrix(comm):
    gradients = [np.asmatrix(np.ones((1, 9))), np.ones(8192)]
    strategy = AllReduce(comm, exchange=FewBits(comm, 2))
    assert Replica(strategy, [np.zeros(one.shape) for one in gradients]).step(gradients)
