"""An invalid argument is named before anything is sent, and the communicator stays usable."""

import numpy as np
import pytest

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator, topology
from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange import Dense, FewBits, sparse_allreduce
from paropt_hpc.kernels import message
from paropt_hpc.train import Config

pytestmark = pytest.mark.mpi

BYTES = np.zeros(3, np.uint8)
MESSAGE = message.encode(np.uint32([1]), np.float32([2]), 4)
COMPRESSED_TWICE = {"exchange": {"name": "few-bits"}, "compress": {"method": "topk"}}


def alltoall_of_more_than_it_expects(comm):
    sent, received = np.zeros(2 * comm.size), np.zeros(comm.size)
    comm.alltoall(sent, received, [2] * comm.size, [1] * comm.size)


CALLS = {
    "n must be at least 0": lambda comm: comm.empty(-1),
    "color must be at least 0, got -1": lambda comm: comm.split(-1),
    "lengths must have one entry": lambda comm: comm.allgather_bytes(BYTES, np.full(comm.size, 4)),
    "one message for each": lambda comm: comm.alltoall_bytes([BYTES] * (comm.size + 1)),
    "must be equal on rank .*, got 2 and 1": alltoall_of_more_than_it_expects,
    "in C order": lambda comm: sparse_allreduce(comm, MESSAGE, np.zeros(8, np.float32)[::2]),
    "bucket_bytes must be at least 1": lambda comm: Dense(comm, bucket_bytes=0),
    "start_steps must be at least 0": lambda comm: FewBits(comm, 1, start_steps=-1),
    "has its own compression": lambda comm: Config(**COMPRESSED_TWICE),
    "an edge must be a pair of ranks": lambda comm: topology.from_edges(2, [("a", "b")]),
    "comm must be a communicator": lambda comm: Averager("world"),
    "hierarchical must be True": lambda comm: Averager(comm, density=0.1, hierarchical="yes"),
    "an empty container": lambda comm: Averager(comm)([]),
}


@pytest.mark.parametrize("text", CALLS)
def test_the_error_names_the_argument(comm, text):
    with pytest.raises((ValueError, ConfigError), match=text):
        CALLS[text](comm)
    assert comm.allreduce(np.ones(1)) == comm.size


@pytest.mark.mpi(min_size=2)
def test_alltoall_needs_counts_for_uneven_parts(comm):
    with pytest.raises(ValueError, match="or pass send_counts"):
        comm.alltoall(np.zeros(comm.size + 1), np.zeros(comm.size + 1))


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("name", ["node_size", "leaders"])
def test_a_node_needs_a_rank(world, name):
    with pytest.raises(ValueError, match=f"{name} must be at least 1, got 0"):
        Communicator(world, **{name: 0})


def test_a_method_of_mpi4py_is_pointed_out(comm):
    with pytest.raises(AttributeError, match="call it on the communicator of mpi4py"):
        comm.Create_cart([1])


class Exported:
    """An array of a library that has only DLPack."""

    def __init__(self, array):
        self._array = array

    def __dlpack__(self, **options):
        return self._array.__dlpack__(**options)

    def __dlpack_device__(self):
        return self._array.__dlpack_device__()


def test_dlpack_is_read_or_its_refusal_passed_on(comm):
    assert comm.allreduce(Exported(np.ones(1)), out=np.empty(1)) == comm.size
    with pytest.raises(TypeError, match="or in the host's memory"):
        comm.allreduce(Exported(np.ones(1, ">f8")), out=np.empty(1))
