"""Every call waits for the GPU before it touches a mapped array, whichever argument that is."""

import numpy as np
import pytest

from paropt_hpc import Averager, Replica
from paropt_hpc.comm import ring_allreduce, topology
from paropt_hpc.compress import Quantize, RandomK, Threshold, TopK
from paropt_hpc.exchange import Dense, FewBits, Sparse, sparse_allreduce
from paropt_hpc.kernels import (
    few_bits,
    index_codec,
    mapped_memory,
    message,
    quantize,
    reduce,
    sgd,
    topk,
)
from paropt_hpc.train import (
    SGD,
    AllReduce,
    AsyncGossip,
    ChocoGossip,
    Gossip,
    LocalSGD,
    OuterStep,
    PushSum,
)

pytestmark = pytest.mark.mpi

N, STREAM = 4608, 77
INDICES, VALUES = np.arange(0, N, 9, np.uint32), np.linspace(1, 2, N // 9, dtype=np.float32)
MESSAGE = message.encode(INDICES, VALUES, N)


class Mapped(np.ndarray):
    """As Numba's: its views keep the class, but lose the interface."""


class Arguments:
    """Makes the arrays of a call. The `late` one is mapped, and gets its values by the wait."""

    def __init__(self, rank, late=99):
        self.random, self.late, self.made, self.kernel = np.random.default_rng(rank), late, [], None

    def __call__(self, values=N, dtype=np.float32):
        if isinstance(values, int):
            values = self.random.uniform(1, 9, values).astype(dtype)
        self.made.append(array := values.copy())
        return self.written(array)

    def written(self, array):
        """Leave the values to a kernel that has not run yet, if it is the mapped array."""
        if self.kernel or not any(
            np.may_share_memory(array, one) for one in self.made[self.late :][:1]
        ):
            return array
        memory = np.asarray(array)
        self.kernel, memory[...] = (memory, memory.copy()), 0
        if type(array) is not Mapped:
            array = array.view(Mapped)
            array.__cuda_array_interface__ = {"data": (array.ctypes.data, False), "stream": STREAM}
        return array

    def synchronize(self, pointer, stream):
        assert stream == STREAM
        if self.kernel:
            np.copyto(*self.kernel)
        self.kernel = None


def started(part):
    part.start(N, np.dtype(np.float32))
    return part


def averaged(options):
    def call(a, comm):
        average, arrays = Averager(comm, **options), [a(), a(dtype=np.complex64), a()[::2]]
        for _ in range(2):
            average(arrays, out=arrays)
            arrays = list(map(a.written, arrays))
        average.finish(arrays, out=arrays)
        return Averager(comm, **options)(a(), out=a())

    return call


def trained(make):
    def call(a, comm):
        strategy, params = make(comm, topology.ring(comm.size)), a()
        strategy.start(params)
        strategy.step(a.written(params), a(), (1 + comm.rank, comm.size * (comm.size + 1) // 2))
        strategy.finish(a.written(params))

    return call


def updated(update):
    def call(a, comm):
        arrays = a(), a()
        for _ in range(2):
            update(*map(a.written, arrays))

    return call


def descent(a, comm):
    step = sgd.Descent().step
    updated(lambda *both: step(*both, None, 0.1, 0, 0, False))(a, comm)


def replica(a, comm):
    model = Replica(AllReduce(comm, SGD(0.1), Dense(comm)), [params := a()])
    a.written(params)
    model.step([a()])


def outer_step(a, comm):
    (outer := OuterStep(Dense(comm), 0.5)).start(a(np.ones(N, np.float32)))
    outer.synchronise(a())
    outer.anticipate(a())


def point_to_point(a, comm):
    if comm.size == 1:
        pytest.skip("expected: needs two ranks")
    requests = (
        comm.irecv(a(), comm.rank - 1 if comm.rank else comm.size - 1),
        comm.isend(a(), (comm.rank + 1) % comm.size),
    )
    for request in requests:
        request.wait()


def quantized(a, comm):
    square, size = np.full(N, 0x3F80, np.uint16), few_bits.nbytes(N, 4)
    few_bits.encode(a(), a(N, np.uint16), a(square), 4, sent := a(size, np.uint8))
    few_bits.decode(a.written(sent), a(square), 4, 0.1, a())


CALLS = {
    **{
        str(one): averaged(one) for one in ({}, {"bits": 4}, {"density": 0.1}, {"topology": "ring"})
    },
    "allreduce": lambda a, comm: comm.allreduce(a(), "mean", out=a()),
    "allreduce, transposed": lambda a, comm: comm.allreduce(a().reshape(8, -1).T),
    "iallreduce": lambda a, comm: comm.iallreduce(a()).wait(),
    "ring_allreduce": lambda a, comm: ring_allreduce(comm.transport.mpi, a()),
    "reduce_scatter": lambda a, comm: comm.reduce_scatter(a(8 * comm.size), a(8)),
    "broadcast": lambda a, comm: comm.broadcast(a()),
    "allgather": lambda a, comm: comm.allgather(a(8), a(8 * comm.size)),
    "alltoall": lambda a, comm: comm.alltoall(a(8 * comm.size), a(8 * comm.size)),
    "allgather_bytes": lambda a, comm: np.hstack(comm.allgather_bytes(a(8, np.uint8))),
    "alltoall_bytes": lambda a, comm: np.hstack(comm.alltoall_bytes(comm.size * [a(8, np.uint8)])),
    "gather_vectors": lambda a, comm: comm.gather_vectors(a(8, np.float64)),
    "swap": lambda a, comm: comm.swap(*([a(8) for _ in range(comm.size)] for _ in range(2))),
    "point to point": point_to_point,
    "neighbor_exchange": lambda a, comm: comm.neighbor_exchange(
        a(), topology.ring(comm.size), out=a()
    ),
    "sparse_allreduce": lambda a, comm: sparse_allreduce(comm, a(MESSAGE), a()) and None,
    "select": lambda a, _: topk.select(a(), 8, a(), out=(a(8, np.uint32), a(8))).values,
    "threshold": lambda a, _: topk.threshold(a(), 9, a()).values,
    "add": lambda a, _: reduce.add(a(), a()),
    "scatter_add": lambda a, _: reduce.scatter_add(a(), a(INDICES), a(VALUES)),
    "indices": lambda a, _: index_codec.encode(a(INDICES), N, "rice", a(N, np.uint8)),
    "quantize": lambda a, _: quantize.encode(a(), "int8", a(), out=a(2 * N, np.uint8)).data,
    "encode": lambda a, _: message.encode(a(INDICES), a(VALUES), N, a(4 * N, np.uint8)),
    "unordered": lambda a, _: message.encode(a(INDICES[::-1].astype(int)), a(VALUES), N),
    "decode": lambda a, _: message.decode(a(MESSAGE), (a(INDICES), a(VALUES))).values,
    "decode_add": lambda a, _: message.decode_add(a(MESSAGE), a()),
    "decode_sum": lambda a, _: message.decode_sum([a(MESSAGE), a(MESSAGE)], a()),
    "few bits": quantized,
    "TopK": lambda a, _: started(TopK(0.1, momentum=0.5)).compress(a()),
    "TopK, bits": lambda a, _: started(TopK(0.1, bits=4)).compress(a()),
    "RandomK": lambda a, _: started(RandomK(0.1)).compress(a()),
    "Threshold": lambda a, _: started(Threshold(5)).compress(a()),
    "Quantize": lambda a, _: started(Quantize("int8")).compress(a()),
    "Dense": lambda a, comm: started(Dense(comm, overlap=False)).finish(a()),
    "FewBits": lambda a, comm: started(FewBits(comm, 4)).finish(a()),
    "Sparse": lambda a, comm: started(Sparse(comm, TopK(0.1))).finish(a()),
    "Descent": descent,
    "SGD": lambda a, comm: updated(SGD(0.1, 0.9).update)(a, comm),
    "AllReduce": trained(lambda comm, _: AllReduce(comm, SGD(0.1), Dense(comm))),
    "LocalSGD": trained(lambda comm, _: LocalSGD(comm, SGD(0.1), period=1)),
    "Gossip": trained(lambda comm, ring: Gossip(comm, SGD(0.1), ring)),
    "PushSum": trained(lambda comm, ring: PushSum(comm, SGD(0.1), ring)),
    "ChocoGossip": trained(lambda comm, ring: ChocoGossip(comm, SGD(0.1), ring, TopK(0.1))),
    "AsyncGossip": lambda a, comm: trained(
        lambda *_: AsyncGossip(alone := comm.split(comm.rank), None, topology.ring(alone.size))
    )(a, comm),
    "OuterStep": outer_step,
    "Replica": replica,
}


@pytest.mark.medium
@pytest.mark.parametrize("name", CALLS)
def test_the_result_is_that_for_plain_arrays(name, comm, monkeypatch, report_faults):
    def results(arguments):
        monkeypatch.setattr(mapped_memory, "_synchronize", arguments.synchronize)
        returned = CALLS[name](arguments, comm)
        return [np.asarray(one).tobytes() for one in (*arguments.made, returned) if one is not None]

    expected, faults = results(plain := Arguments(comm.rank)), []
    for late in range(len(plain.made)):
        if results(arguments := Arguments(comm.rank, late)) != expected or arguments.kernel:
            faults.append(f"array {late} is used before the wait")
    report_faults(faults)


def test_without_a_driver_there_is_nothing_to_wait_for(comm, monkeypatch):
    monkeypatch.setattr(mapped_memory, "_driver", lambda: None)
    array = np.ones(8).view(Mapped)
    array.__cuda_array_interface__ = {"data": (array.ctypes.data, False)}
    assert (Averager(comm)(array) == 1).all()
