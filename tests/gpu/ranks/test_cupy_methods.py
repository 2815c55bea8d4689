"""The methods with the real NCCL, CUB and callbacks give the bits of NumPy's arrays."""

import faulthandler
import sys

import cupy
import ml_dtypes
import numpy as np
import pytest
from sharing import RANK
from spinning import spin

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.gpu.route_choice import Routes

OVER_NCCL = {
    "1": [
        ({}, "f4"),
        ({"method": "quantized"}, "f4"),
        ({"method": "topk", "warmup_steps": 1}, "f4"),
        ({"method": "gossip"}, "f4"),
        ({"topology": "ring", "bits": 4, "overlap": True}, "f4"),
    ],
    "allreduce": [({}, "f4"), ({}, "f2"), ({}, ml_dtypes.bfloat16)],
}


def means_of(comm, options, steps, put):
    """Return the bytes of each step's means; a GPU's NaN has other bits."""
    average, found = Averager(comm, **options), []
    for given in steps:
        arrays = [*map(put, given)]
        if options.get("method") == "gossip":
            average.gradients(arrays, at=arrays)
        means = np.concatenate([cupy.asnumpy(one).astype("f4") for one in average(arrays)])
        found.append(np.nan_to_num(means, nan=0.125).tobytes())
    average.finish([*map(put, steps[0])])
    return found


def differing_steps(comm, options, steps):
    here, there = (means_of(comm, options, steps, put) for put in (np.copy, cupy.asarray))
    return [step for step in range(len(steps)) if here[step] != there[step]]


@pytest.mark.parametrize("mode", OVER_NCCL)
def test_the_route_by_nccl(world, monkeypatch, report_faults, mode):
    monkeypatch.setenv("PAROPT_NCCL", mode)
    random, sizes, faults = np.random.default_rng(RANK), (3, 40_001, 650, 130), []
    with Communicator(world, node_size=1) as comm, cupy.cuda.Stream(non_blocking=True):
        for options, dtype in OVER_NCCL[mode]:  # small integers have exact sums in any order
            steps = [[random.integers(-60, 60, n).astype(dtype) for n in sizes] for _ in range(6)]
            if wrong := differing_steps(comm, options, steps):
                faults.append(f"{options} of {dtype} differs in the steps {wrong}")
        route = type(comm.transport.cached(Routes).agreed).__name__
    report_faults(faults)
    assert route == "Nccl"


@pytest.mark.parametrize(
    "options", [{"method": "quantized"}, {"method": "topk", "warmup_steps": 2}]
)
def test_cupys_reductions_lead_to_the_decisions_of_the_host(world, options):
    """The arrays are first correlated, then noise, and at last one has a NaN."""
    random = np.random.default_rng(RANK)
    bases = [random.standard_normal(n, "f4") for n in (3, 1_000_001, 650, 65_536)]
    steps = [[np.roll(one, 991 * step + 1) for one in bases] for step in range(40)]
    for step, noise in enumerate(steps[:20]):
        noise[:] = [0.99**step * a + 0.001 * b for a, b in zip(bases, noise, strict=True)]
    steps[35][1][54_321] = np.nan if RANK else 0
    with Communicator(world, node_size=1) as comm:
        assert differing_steps(comm, options, steps) == []


@pytest.mark.parametrize("first", [100_000, 1000], ids=["control", "the pinned buffer grows"])
def test_a_queued_callback_gets_the_gil(world, first):
    """Freeing pinned memory waits for the GPU, which waits for the callback."""
    with Communicator(world) as comm, cupy.cuda.Stream(non_blocking=True) as stream:
        comm.allreduce(cupy.ones(first, "f4"))
        array, calls = cupy.ones(100_000, "f4"), []
        spin(0)
        stream.synchronize()
        faulthandler.dump_traceback_later(30, exit=True, file=sys.__stderr__)  # needs no GIL
        try:
            spin(0.3)
            stream.launch_host_func(calls.append, "called")
            comm.allreduce(array)
        finally:
            faulthandler.cancel_dump_traceback_later()
        assert (array.get() == 2).all()
        assert calls == ["called"]
