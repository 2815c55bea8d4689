"""What no GPU can do is refused on all ranks, and the next call works."""

from types import SimpleNamespace

import cupy
import numpy as np
import pytest

from paropt_hpc import Averager
from paropt_hpc.errors import ConfigError, RankFailed

pytestmark = pytest.mark.mpi(min_size=2)

N = 5000


@pytest.mark.parametrize("nccl", ["0", "1", "allreduce"])
@pytest.mark.parametrize("options", [None, {}, {"bits": 4, "hierarchical": False}], ids=str)
def test_a_capture_is_refused_before_anything_is_sent(comm, monkeypatch, nccl, options):
    monkeypatch.setenv("PAROPT_NCCL", nccl)
    average = Averager(comm, **options or {})

    def step(x):
        return comm.allreduce(x, "mean") if options is None else average(x, out=x)

    with cupy.cuda.Stream(non_blocking=True) as stream:
        step(cupy.ones(N, "f4"))
        x = cupy.ones(N, "f4")
        stream.begin_capture()
        try:
            with pytest.raises(ConfigError, match="outside a CUDA graph"):
                step(x)
        finally:
            stream.end_capture()
        np.testing.assert_allclose(step(x).get(), 1, atol=0.3 if options else 1e-6)


def test_an_array_without_an_address_on_one_rank_is_refused_by_all(comm):
    plain = cupy.ones(N, "f4")
    interface = plain.__cuda_array_interface__ | {"data": (0, False)}
    wrapper = SimpleNamespace(__cuda_array_interface__=interface)
    with pytest.raises((TypeError, RankFailed), match="to_local"):
        Averager(comm)([plain, wrapper if comm.rank == 1 else plain])
    assert Averager(comm)(plain).tolist() == [1] * N
