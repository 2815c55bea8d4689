"""Arrays that a side stream has yet to fill, by each route. A missing wait reads NaN."""

import contextlib
import os

os.environ["PYTORCH_CUDA_ALLOC_CONF"] = "expandable_segments:True"  # memory of `cuMemMap`

import cupy
import numpy as np
import pytest
import torch
from sharing import RANK
from spinning import spin

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels import device, topk

VALUES = np.random.default_rng(0).standard_normal((2, 2, 1_500_001), "f4")  # by call and rank
OPTIONS = [({}, 1e-6), ({"rtol": 1e-4}, 4e-4), ({"bits": 8}, 0.02), ({"method": "quantized"}, 0.4)]


@contextlib.contextmanager
def late_tensor(values):
    source = torch.from_numpy(values).cuda()
    array = torch.full_like(source, torch.nan)
    torch.cuda.synchronize()
    with torch.cuda.stream(torch.cuda.Stream()):
        torch.cuda._sleep(100_000_000)
        yield array.copy_(source)
    torch.cuda.synchronize()


@contextlib.contextmanager
def late_cupy_array(values):
    source, array = cupy.asarray(values), cupy.full(values.shape, np.nan, "f4")
    cupy.cuda.Device().synchronize()
    with cupy.cuda.Stream(non_blocking=True):
        spin(0.05)
        cupy.copyto(array, source)
        yield array
        cupy.cuda.Device().synchronize()


def read_on_another_stream(array):
    if isinstance(array, torch.Tensor):
        with torch.cuda.stream(torch.cuda.Stream()):
            return array.cpu().numpy()
    return array.get(stream=cupy.cuda.Stream(non_blocking=True))


def error_of(found, values):
    return np.linalg.norm(found - values.mean(0)) / np.linalg.norm(values.mean(0))


both_libraries = pytest.mark.parametrize("late", [late_tensor, late_cupy_array])


@both_libraries
def test_top_k(late):
    for values in VALUES[:, RANK]:  # the first call loads the kernels, which may wait for the GPU
        with late(values) as array:
            found = topk.select(array, 1000)
        np.testing.assert_array_equal(device.as_host(found.indices), topk.select(values, 1000)[0])


@both_libraries
@pytest.mark.parametrize("nccl", ["0", "1", "allreduce"])
def test_means(world, monkeypatch, nccl, late):
    monkeypatch.setenv("PAROPT_NCCL", nccl)
    results = []
    with Communicator(world, node_size=1) as comm:
        for values in VALUES:
            with late(values[RANK]) as array:
                comm.allreduce(array, "mean")
            results.append((read_on_another_stream(array), values, 1e-6))
        for options, bound in OPTIONS:
            average = Averager(comm, **options)
            for in_place, values in enumerate(VALUES):
                with late(values[RANK]) as array:  # an `Averager` returns complete results
                    mean = read_on_another_stream(average(array, out=array if in_place else None))
                results.append((mean, values, bound))
    own = b"".join(mean.tobytes() for mean, *_ in results)
    assert all(world.allgather(world.bcast(own) == own)), "the ranks differ"
    assert [i for i, (*pair, bound) in enumerate(results) if not error_of(*pair) < bound] == []


def test_ranks_that_admit_to_sharing_a_gpu_are_refused_nccl(world, monkeypatch):
    monkeypatch.setenv("PAROPT_NCCL", "allreduce")
    monkeypatch.delenv("NCCL_HOSTID")
    refusal = pytest.raises(ConfigError, match="a GPU for every rank")
    with Communicator(world, node_size=1) as comm, refusal:
        comm.allreduce(torch.ones(100_000, device="cuda"))
