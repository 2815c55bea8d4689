"""What a CUDA-aware MPI needs: memory that it can share, and the GPU's context in every poll."""

import time
from concurrent.futures import ThreadPoolExecutor

import cupy
import numpy as np
import pytest
from placed_ranks import placed
from whole_step import step_of

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator, gpu_context, topology
from paropt_hpc.comm.core import native
from paropt_hpc.comm.core.tags import Tag
from paropt_hpc.comm.gpu.route_choice import connect
from paropt_hpc.kernels import device
from paropt_hpc.kernels.gpu import driver

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.usefixtures("aware_mpi")]

METHODS = [
    {},
    {"method": "quantized"},
    {"method": "topk"},
    {"method": "gossip"},
    {"topology": "ring", "overlap": True},
]


@pytest.fixture
def pool():
    """Let CuPy allocate by cudaMallocAsync. The MPI of the runtime aborts on such memory."""
    with cupy.cuda.using_allocator(cupy.cuda.MemoryAsyncPool().malloc):
        yield


@pytest.fixture
def nodes(world):
    """A communicator whose ranks reach each other only through MPI."""
    with placed(world, world.rank) as comm:
        yield comm


def values(rank, n=4200):
    return np.random.default_rng(rank).standard_normal(n, np.float32)


def test_only_memory_of_cuda_malloc_can_be_shared(runtime):
    allocators = cupy.cuda.MemoryPool().malloc, cupy.cuda.malloc_async, cupy.cuda.malloc_managed
    blocks = [allocate(64) for allocate in allocators]
    assert [driver.is_shareable(one.ptr + 8) for one in blocks] == [True, False, False]


@pytest.mark.parametrize("options", METHODS, ids=str)
def test_arrays_of_a_pool_get_the_results_of_others(nodes, options):
    def results():
        average, found = Averager(nodes, **options), []
        for step in range(2):
            array = cupy.asarray(values(nodes.rank + step))
            found.append(step_of(average, array, out=array).get())
        return found

    expected = results()
    with cupy.cuda.using_allocator(cupy.cuda.MemoryAsyncPool().malloc):
        np.testing.assert_array_equal(results(), expected)


@pytest.mark.parametrize("algorithm", ["auto", "mpi"])
def test_ranks_may_differ_in_their_memory(runtime, comm, algorithm):
    allocate = cupy.cuda.malloc_async if comm.rank else cupy.cuda.MemoryPool().malloc
    with cupy.cuda.using_allocator(allocate):
        array = cupy.asarray(np.arange(999, dtype="f4"))
    comm.allreduce(array, algorithm=algorithm)
    with runtime.counted() as counts:
        comm.allreduce(array, algorithm=algorithm)
    assert array.get().tolist() == (np.arange(999) * comm.size**2).tolist()
    assert counts.mpi_buffers > 0
    assert counts.to_host == counts.allocations == 0
    assert (counts.on_device > 0) == (comm.rank > 0)


@pytest.mark.usefixtures("pool")
def test_messages_of_a_pool_arrive(comm):
    ranks = range(comm.size)
    outgoing = [cupy.asarray(np.full(40, 10 * comm.rank + to, "u1")) for to in ranks]
    incoming = [cupy.empty(40, "u1") for _ in ranks]
    comm.swap(outgoing, incoming)
    assert [one.get().tolist() for one in incoming] == [[10 * of + comm.rank] * 40 for of in ranks]
    connect(comm.transport, outgoing[0])
    for one in comm.neighbor_exchange_bytes(outgoing[0], topology.ring(comm.size)):
        assert device.as_host(one.payload).tolist() == [10 * one.rank] * 40


@pytest.mark.usefixtures("pool")
@pytest.mark.parametrize("algorithm", ["auto", "mpi"])
def test_a_pool_that_holds_all_memory_sends_through_the_host(runtime, comm, monkeypatch, algorithm):
    array = cupy.asarray(np.arange(999, dtype="f4"))
    allocate = device.required().allocate
    monkeypatch.setattr(device.required(), "allocate", lambda _, gpu: allocate(1 << 40, gpu))
    with runtime.counted() as counts:
        comm.allreduce(array, algorithm=algorithm)
    assert array.get().tolist() == (np.arange(999) * comm.size).tolist()
    assert counts.to_host > 0
    assert counts.pageable == 0


def lent_mpi_memory(comm):
    """Send memory of this rank's GPU, after which the runtime counts the polls."""
    array = cupy.empty(16, "u1")
    ways = [((comm.rank + 1) % comm.size, array[:8])], [((comm.rank - 1) % comm.size, array[8:])]
    connect(comm.transport, array).post(Tag.GOSSIP, *ways).wait("swap")


def polls_in_the_background(runtime, world, comm):
    """Count the polls of an `iallreduce` that rank 0 starts first, and leaves to its thread."""
    total = np.ones(8)
    if comm.rank > 0:
        world.recv(source=0)
    request = comm.iallreduce(total)
    while comm.rank == 0:
        with runtime.counted() as counts:
            time.sleep(0.02)
        if counts.mpi_polls:
            break
    for rank in range(1, comm.size) if comm.rank == 0 else ():
        world.send(None, rank)
    request.wait()
    assert total.tolist() == [comm.size] * 8
    return counts.mpi_polls_without_context if comm.rank == 0 else 0


def test_a_nonblocking_call_polls_in_the_context_of_the_arrays(runtime, world, nodes):
    lent_mpi_memory(nodes)
    with ThreadPoolExecutor(1) as other:  # without a context to pass on
        assert other.submit(polls_in_the_background, runtime, world, nodes).result() == 0


def test_a_program_may_give_mpi_the_memory_itself(runtime, world, nodes):
    gpu_context._lent = 0
    native.load().lend_gpu_context(0)
    world.Allreduce(cupy.empty(4, "f4"), cupy.empty(4, "f4"))
    assert polls_in_the_background(runtime, world, nodes) == 0


@pytest.mark.parametrize("backend", ["native", "reference"])
def test_a_thread_of_the_program_gets_the_context_only_while_it_polls(runtime, world, backend):
    def waits(comm):
        time.sleep(0.05 * comm.rank)  # long waits poll in further ways
        comm.allreduce(np.ones(8))
        return driver.current_context()

    with Communicator(world, node_size=1, backend=backend) as comm, ThreadPoolExecutor(1) as other:
        lent_mpi_memory(comm)
        with runtime.counted() as counts:
            assert other.submit(waits, comm).result() == 0
    assert counts.mpi_polls > 0
    assert counts.mpi_polls_without_context == 0


def test_short_arrays_travel_beside_the_step_in_its_context(runtime, nodes):
    average = Averager(nodes, method="quantized")
    arrays = [cupy.asarray(values(nodes.rank, n)) for n in (4096, 10)]
    average(arrays, out=arrays)
    with runtime.counted() as counts:
        for _ in range(5):
            average(arrays, out=arrays)
    assert counts.mpi_polls > 0
    assert counts.mpi_polls_without_context == 0
