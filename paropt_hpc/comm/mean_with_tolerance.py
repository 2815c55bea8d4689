"""The mean with a tolerance of a vector that holds several arrays; collective."""

from functools import partial

import numpy as np

from paropt_hpc.comm.allreduce.rounded_entries import BLOCK, Rounding, Runs
from paropt_hpc.comm.communicator import Communicator
from paropt_hpc.comm.gpu import collectives
from paropt_hpc.kernels.array_list import Vector, on_vector


def mean_on_host(comm: Communicator, rounding: Rounding, source: Vector, target: Vector) -> None:
    """Average the arrays where they are, unless Python must see the call."""
    if not comm.transport.shortcuts.rounded_allreduce(source, "mean", target, rounding):
        on_vector(partial(comm.dense_reducer.average_rounded, rounding), source, target)


def mean_through_host(
    comm: Communicator, rounding: Rounding, source: Vector, target: Vector
) -> None:
    """Average a vector on a GPU, whose segments reach the host in their order."""
    done = 0

    def of_segment(segment: np.ndarray) -> None:
        nonlocal done
        runs = _clipped(rounding.runs, done, done + segment.size)
        done += segment.size
        comm.dense_reducer.average_rounded(rounding._replace(runs=runs) if runs else None, segment)

    collectives.allreduce(comm.transport, source, "mean", "auto", target, of_segment)


def _clipped(runs: Runs, start: int, stop: int) -> Runs:
    """Return the runs within a segment, from its start. A block that begins earlier is left out."""
    parts = (
        (max(begin - start, (begin - start) % BLOCK), min(end, stop) - start) for begin, end in runs
    )
    return tuple((begin, end) for begin, end in parts if begin < end)
