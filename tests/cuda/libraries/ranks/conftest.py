"""Tests with the real CuPy and Numba that all ranks of a job run together."""

import os

import pytest
import software_gpu
from mpi4py import MPI
from rank_fixtures import *  # noqa: F403

from paropt_hpc.comm.gpu import aware_mpi as gpu_mpi
from paropt_hpc.kernels import device


@pytest.fixture
def own_gpu(world):
    return world.rank % device.count()


@pytest.fixture(scope="session", autouse=True)
def shared_gpus():
    """Let NCCL take ranks that share a GPU for hosts. It reads the variables at its first use."""
    if device.count() < MPI.COMM_WORLD.size:
        os.environ.update(software_gpu.LOOPBACK, NCCL_HOSTID=f"rank{MPI.COMM_WORLD.rank}")


@pytest.fixture
def a_gpu_for_each_rank(world):
    """For tests of what happens between different GPUs."""
    if device.count() < world.size:
        pytest.skip("expected: this machine has fewer GPUs than ranks")


@pytest.fixture
def aware_mpi(monkeypatch):
    """Let MPI take addresses on a GPU."""
    if not software_gpu.IS_ACTIVE and not gpu_mpi.awareness().aware:
        pytest.skip("expected: this MPI is not CUDA-aware, and a GPU is here")
    monkeypatch.setenv("EMULATED_AWARE_MPI", "1")
    monkeypatch.setenv(gpu_mpi.VARIABLE, "1")
