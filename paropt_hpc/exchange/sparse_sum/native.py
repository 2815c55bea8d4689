"""The calls of the native sparse all-reduce; see ``csrc/collectives/sparse``."""

import math
from collections.abc import Callable
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.core.buffers import host_array
from paropt_hpc.comm.network.cost_model import Choice
from paropt_hpc.exchange.sparse_sum.python_allreduce import Arguments
from paropt_hpc.exchange.sparse_sum.schemes import SparseResult, SumMemory
from paropt_hpc.kernels.array_list import Vector, is_list
from paropt_hpc.kernels.backend import native_module
from paropt_hpc.kernels.memory import index_dtype


class Plan(NamedTuple):
    """What the native code needs beside the arguments, for vectors of one size."""

    kernels: object
    latency: float
    bandwidth: float
    dense_seconds: float
    dense_algorithm: str
    allgather_result: SparseResult
    dense_result: SparseResult


class Outcome(NamedTuple):
    """What the native code returns: the result, the new memory, and the traffic."""

    scheme: str
    dropped_indices: NDArray[np.uint8]
    dropped_values: NDArray[np.uint8]
    imbalance: float
    bounds: list[int]
    union: float | None  # None for a scheme without ranges
    sent: int
    received: int
    rounds: int


def is_available(comm: Communicator) -> bool:
    """Return whether the native code can run on this communicator."""
    return comm.transport.lane is not None and _planner(comm.choice) is not None


def last_bound(comm: Communicator) -> Callable[[], float]:
    """Return a function that bounds the last sparse sum on the host, apart from rounding."""
    return comm.transport.endpoint.sparse_bound if is_available(comm) else lambda: math.inf


def mean_into(
    comm: Communicator, message: NDArray[np.uint8], out: Vector, memory: SumMemory
) -> None:
    """Write the mean by an exact scheme, as `Sparse` does; collective."""
    given = Arguments(message, out, "auto", "sum", None, 1 / comm.size)
    if not try_unchecked(comm, given, memory):
        run(comm, given, memory)


def try_unchecked(
    comm: Communicator, arguments: tuple[Any, ...], memory: SumMemory | None
) -> SparseResult | None:
    """Let the native entry check and count the call; None if it leaves that to Python."""
    if (plan_for := _planner(comm.choice)) is None:
        return None
    known = (None, None, plan_for) if memory is None else (memory.bounds, memory.union, plan_for)
    done = comm.transport.shortcuts.sparse_allreduce(*(arguments + known))
    if done is None or type(done) is SparseResult:
        return done
    dense = arguments[1] if is_list(arguments[1]) else host_array(arguments[1], "dense_out")
    return _result(Outcome(*done), dense, memory)


def can_run(comm: Communicator, given: Arguments) -> bool:
    """Return whether `run` takes these arguments."""
    return isinstance(given.dense, np.ndarray) and is_available(comm)


def run(comm: Communicator, given: Arguments, memory: SumMemory) -> SparseResult:
    """Carry out `sparse_allreduce`, also in checking mode and on an emulated link; collective."""
    transport, plan_for = comm.transport, _planner(comm.choice)
    start = transport.begin()
    entry = transport.entries.sparse_allreduce
    with transport.collective("sparse_allreduce"):
        done = Outcome(*entry(*given, memory.bounds, memory.union, plan_for))
    operation = "allreduce" if done.scheme == "dense" else "allgather_bytes"
    transport.finish(operation, start, done.sent, done.received, rounds=done.rounds)
    return _result(done, given.dense, memory)


@lru_cache(maxsize=64)
def _planner(choice: Choice) -> Callable[[int, int], Plan] | None:
    """Return the function that makes and keeps the plans; None without the native kernels."""
    if (module := native_module()) is None:
        return None

    @lru_cache(maxsize=1024)
    def plan_for(n: int, itemsize: int) -> Plan:
        link, seconds = choice.predicted(n * itemsize)
        costs = link.latency, link.bandwidth, seconds, choice.ours(n * itemsize)
        dropped = np.empty(0, index_dtype(n)), np.empty(0, f"f{itemsize}")
        exact = SparseResult("allgather", *dropped, 1.0), SparseResult("dense", *dropped, 1.0)
        return Plan(module.sparse_kernels(), *costs, *exact)

    return plan_for


def _result(done: Outcome, dense: Vector, memory: SumMemory | None) -> SparseResult:
    if memory is not None and done.union is not None:
        memory.bounds = np.array(done.bounds, np.int64) if done.bounds else None
        memory.union = done.union
    indices = done.dropped_indices.view(index_dtype(dense.size))
    return SparseResult(done.scheme, indices, done.dropped_values.view(dense.dtype), done.imbalance)
