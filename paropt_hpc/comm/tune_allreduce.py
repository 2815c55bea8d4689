"""Measure the fastest all-reduce for each size, for the table of ``paropt tune-comm``."""

import math
import time
from collections.abc import Callable, Sequence
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm.communicator import Communicator
from paropt_hpc.comm.network.cost_model import CostModel, Link, Shape, Table, shape_key

DEFAULT_SIZES = tuple([4**power for power in range(1, 14)])
"""Default sizes of `measure` in bytes: 4 B to 64 MiB."""

# A call that takes this many seconds, and this many times as long as the best, is not repeated.
_SLOW, _FAR_BEHIND = 0.05, 4


def measure(
    comm: Communicator,
    sizes: Sequence[int] = DEFAULT_SIZES,
    repeats: int = 15,
    report: Callable[[int, dict[str, float]], None] | None = None,
) -> Table:
    """Return the table of a float32 sum by every algorithm that works on `comm`; collective.

    `comm` has more than one rank, and the native module. `sizes` are bytes, multiples of 4. The
    algorithms take turns in `repeats` calls for each; one that is slow and far behind gets only
    two. After each size, every rank calls `report` with it and the seconds of each algorithm, which
    are infinite for one that was given up at a smaller size.
    """
    names = ("mpi", *comm.shape.algorithms())
    contenders, rows = list(names), []
    found: dict[int, dict[str, float]] = {}
    for nbytes in sorted(sizes):
        times = found[nbytes] = _timed(comm, nbytes, contenders, repeats)
        contenders = [name for name in contenders if not _given_up(name, times)]
        if report is not None:
            report(nbytes, dict.fromkeys(names, math.inf) | times)
        rows.append((nbytes, min(times, key=lambda name: times[name])))
    # Sizes between two measured ones use the nearer one: the limit is the geometric mean.
    limits = [math.isqrt(a[0] * b[0]) for a, b in pairwise(rows)]
    limits.append(rows[-1][0])
    key = shape_key(comm.shape)
    choices = {key: [(n, row[1]) for n, row in zip(limits, rows, strict=True)]}
    return Table(choices, {key: _fitted(found, comm.shape)})


def _is_far_behind(name: str, times: dict[str, float]) -> bool:
    return times[name] > max(_SLOW, _FAR_BEHIND * min(times.values()))


def _given_up(name: str, times: dict[str, float]) -> bool:
    """Return whether to skip larger sizes: doubling has few latencies, so it loses by its bytes.

    On full nodes, a single call of it for the largest size can take minutes.
    """
    return name in ("recursive_doubling", "halving_doubling") and _is_far_behind(name, times)


def _fitted(found: dict[int, dict[str, float]], shape: Shape) -> Link:
    """Fit the model's link: latency from the shortest vector, bandwidth from the longest."""
    shortest, longest = min(found), max(found)
    # Subtract the predicted time inside the nodes. At least a tenth must remain for the link.
    none = CostModel().measured(Link(0.0, math.inf), shape)
    unit = CostModel().measured(Link(1.0, math.inf), shape)
    name = "recursive_doubling"
    doubling, base = found[shortest][name], none.seconds(name, 0, shape)
    latency = max(doubling - base, doubling / 10) / (unit.seconds(name, 0, shape) - base)
    late = none.measured(Link(latency, math.inf), shape)
    ring = found[longest]["ring"]
    rest = max(ring - late.seconds("ring", 0, shape), ring / 10)
    bandwidth = 2 * (shape.ranks - 1) * longest / (shape.ranks * rest)
    sharing = 1 if shape.nodes == 1 else shape.node_size  # the ring leaves a node once
    return Link(latency, bandwidth / sharing)


def _timed(comm: Communicator, nbytes: int, names: Sequence[str], repeats: int) -> dict[str, float]:
    """Return the seconds of each algorithm: the median over the calls, after two to warm up."""
    times = dict(zip(names, _calls(comm, nbytes, names, 2).min(axis=1).tolist(), strict=True))
    close = [name for name in names if not _is_far_behind(name, times)]
    medians = np.median(_calls(comm, nbytes, close, repeats), axis=1)
    return times | dict(zip(close, medians.tolist(), strict=True))


def _calls(
    comm: Communicator, nbytes: int, names: Sequence[str], turns: int
) -> NDArray[np.float64]:
    """Return the seconds of the slowest rank, by algorithm and turn; the same on all ranks."""
    values = np.arange(nbytes // 4, dtype=np.float32)
    buffer = np.empty_like(values)
    seconds = np.empty((len(names), turns))
    for turn in range(turns):
        for row, name in enumerate(names):
            buffer[:] = values
            comm.barrier()
            start = time.perf_counter()
            comm.allreduce(buffer, "sum", name)
            seconds[row, turn] = time.perf_counter() - start
    comm.allreduce(seconds, "max")
    return seconds
