"""The steps of ``Averager(comm, rtol=...)``, by the all-reduce with a tolerance."""

import math
from functools import partial
from itertools import accumulate, pairwise
from typing import Any

from paropt_hpc.averaging.arrays.forms import ArraySpecs
from paropt_hpc.averaging.arrays.packing import Packing
from paropt_hpc.averaging.by_exchange import AllreduceStep
from paropt_hpc.comm import Communicator
from paropt_hpc.comm._tolerance import mean_on_host, mean_through_host
from paropt_hpc.comm.allreduce import tolerance
from paropt_hpc.exchange._dense_mean import ExactReducer
from paropt_hpc.exchange._mean import Sending
from paropt_hpc.kernels.backend import native_module

_NO_MODULE = "rtol needs the native module"


class WithinTolerance(AllreduceStep):
    """The exact mean with these `options`, but its steps may round."""

    def __init__(self, comm: Communicator, options: str, rtol: float) -> None:
        super().__init__(ExactReducer(comm), options)
        self.options = f"rtol={rtol!r}"  # the ranks compare these, while states have the others
        self._rtol = rtol

    def start(self, packing: Packing, arrays: Any, specs: ArraySpecs) -> None:
        """See `AllreduceStep`."""
        comm = self.mean.comm
        reason = why_exact(comm, packing, self._rtol)
        self.checks.sends_full_width = bool(reason)
        super().start(packing, arrays, specs)
        self.why_exact = reason
        if reason == _NO_MODULE:
            tolerance.warn_of_missing_module(comm.transport)
        if reason:
            return
        runs = tolerance.runs_of(_places(packing), packing.dtype.itemsize)
        rounding = tolerance.rounding_of(comm.transport, self._rtol, runs)
        assert rounding is not None
        step = mean_on_host if packing.is_on_host else mean_through_host
        self._guarded.restart(ExactReducer(comm, partial(step, comm, rounding)))

    @property
    def sending(self) -> Sending:
        """See `AllreduceStep`."""
        return super().sending if self.why_exact else Sending("rounded")


def why_exact(comm: Communicator, packing: Packing, rtol: float) -> str:
    """Return why a tolerance would not round these arrays; empty if it would. Local."""
    if not packing.crosses_host:
        return "NCCL and a CUDA-aware MPI add exactly"
    if all(dtype.itemsize == 2 for _, dtype in packing.specs):
        return "floats of 16 bits are not rounded"
    itemsize = packing.dtype.itemsize
    sizes = (end - begin for begin, end in _places(packing))
    count = sum(size for size in sizes if size * itemsize > tolerance.SHORT_TAIL)
    if reason := tolerance.why_exact(count, packing.dtype, comm.shape.nodes, rtol):
        return reason
    return "" if comm.transport.lane and native_module() else _NO_MODULE


def _places(packing: Packing) -> list[tuple[int, int]]:
    """Return begin and end in the vector of each array whose dtype may be rounded."""
    ends = accumulate((math.prod(shape) for shape, _ in packing.specs), initial=0)
    arrays = zip(pairwise(ends), packing.specs, strict=True)
    return [
        (begin, end) for (begin, end), (_, dtype) in arrays if begin < end and dtype.itemsize > 2
    ]
