"""The self-test fits any number of ranks, and reaches the threads."""

import subprocess
import sys
import tracemalloc
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest

from paropt_hpc.cluster import selftest


@dataclass
class Disconnected:
    """The last rank of a communicator whose collectives move nothing."""

    size: int

    @property
    def rank(self):
        return self.size - 1

    def allreduce(self, *_, **__):
        pass

    broadcast = neighbor_exchange = allreduce

    def allgather_bytes(self, own):
        return np.tile(own, (self.size, 1))

    def split(self, _):
        return nullcontext(Disconnected(64))


def gather_without_summing(comm, own, total, _):
    comm.allgather_bytes(own)
    total[:] = 0


@pytest.mark.parametrize(
    "name", ["allreduce", "sparse_allreduce", "neighbor_exchange", "allgather", "broadcast"]
)
def test_a_wrong_result_is_found_in_the_same_memory_on_many_ranks(monkeypatch, name):
    monkeypatch.setattr(selftest, "SIZES", (24_001,))
    monkeypatch.setattr(selftest, "sparse_allreduce", gather_without_summing)
    check = getattr(selftest, f"_check_{name}")
    check = partial(check, algorithm="ring") if name == "allreduce" else check

    def peak(ranks):
        tracemalloc.start()
        try:
            with pytest.raises(ArithmeticError, match=r"is wrong|differs"):
                check(Disconnected(ranks))
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert peak(4) + 2**20 > peak(1024)


THREADS = """
import os, sys
from paropt_hpc.cluster import selftest
selftest.backend.native_module().set_openmp_threads(2)
before = len(os.listdir("/proc/self/task"))
getattr(selftest, sys.argv[1])()
sys.exit(len(os.listdir("/proc/self/task")) != before + 1)
"""


@pytest.mark.medium
@pytest.mark.parametrize("check", ["_check_topk", "_check_reduce"])
def test_the_kernels_start_a_second_thread(check):
    subprocess.run([sys.executable, "-c", THREADS, check], check=True, timeout=120)
