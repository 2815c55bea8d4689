"""The report, the warnings and the errors of a program with arrays on GPUs."""

import cupy
import numpy as np
import pytest
from placed_ranks import placed
from whole_step import step_of

from paropt_hpc import Averager
from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange import state_placement

pytestmark = pytest.mark.mpi(min_size=2)


@pytest.mark.parametrize("options", [{}, {"method": "gossip"}, {"rtol": 1e-4}], ids=str)
def test_a_report_says_that_it_cannot_tell(options, world):
    with placed(world, world.rank) as comm:
        average = Averager(comm, **options)
        for _ in range(7):
            step_of(average, cupy.ones(64, "f4"))
        report = average.report()
    assert not report.changes
    assert "change nothing" not in str(report)
    assert "cannot tell" in str(report)
    assert "paropt bench" in report.remark


@pytest.mark.parametrize(
    ("loss", "setting", "named"),
    [
        (lambda rank: 0.5, "", "Python float"),
        (lambda rank: 0.5 if rank else cupy.asarray(0.5), "", "Python float"),
        (lambda rank: np.float64(0.5), "", "NumPy array"),
        (lambda rank: 0.5, "0", ""),
        (lambda rank: cupy.asarray(0.5), "", ""),
    ],
)
def test_rank_0_says_once_that_a_loss_takes_all_through_the_host(
    loss, setting, named, comm, monkeypatch, caplog
):
    state_placement._warn_once.cache_clear()
    monkeypatch.setenv("PAROPT_GPU_STATE", setting)
    for average in [Averager(comm), Averager(comm)] * 2:
        gradient, mean = average([cupy.ones(8, "f4"), loss(comm.rank)])
        assert (gradient.get().tolist(), float(mean)) == ([1] * 8, 0.5)
    warnings = [text for text in caplog.messages if "copied through the host" in text]
    assert [named in text for text in warnings] == [True] * (bool(named) and comm.rank == 0)


def test_the_error_for_a_shared_gpu_shows_how_to_select_one(comm, monkeypatch):
    monkeypatch.delenv("NCCL_HOSTID", raising=False)
    monkeypatch.setenv("PAROPT_NCCL", "1")
    with (
        cupy.cuda.Device(0),
        pytest.raises(ConfigError, match=r"cupy\.cuda\.Device\(.*\)\.use\(\)"),
    ):
        Averager(comm)(cupy.ones(8, "f4"))
