"""The report, the warnings and the errors of a program with arrays on GPUs."""

import time

import cupy
import numpy as np
import pytest
from placed_ranks import placed
from whole_step import step_of

from paropt_hpc import Averager
from paropt_hpc.errors import ConfigError

pytestmark = pytest.mark.mpi(min_size=2)


@pytest.mark.parametrize("options", [{}, {"method": "gossip"}, {"rtol": 1e-4}], ids=str)
def test_a_report_cannot_tell_if_the_state_is_on_the_host(options, world, monkeypatch):
    monkeypatch.setenv("PAROPT_GPU_STATE", "0")
    with placed(world, world.rank) as comm:
        average = Averager(comm, **options)
        for _ in range(7):
            step_of(average, cupy.ones(64, "f4"))
        report = average.report()
    assert not report.changes
    assert "change nothing" not in str(report)
    assert "cannot tell" in str(report)
    assert "paropt bench" in report.remark


@pytest.mark.parametrize("nccl", ["0", "allreduce"])
@pytest.mark.parametrize("options", [{}, {"method": "quantized"}, {"method": "gossip"}], ids=str)
def test_a_report_splits_a_step(options, nccl, world, monkeypatch):
    monkeypatch.setenv("PAROPT_NCCL", nccl)
    with placed(world, world.rank) as comm:
        average = Averager(comm, **options)
        for _ in range(7):
            time.sleep(0.02)
            step_of(average, cupy.ones(5000, "f4"))
        report = average.report()
    assert report.diagnosis != "unknown"
    # The kernels of gossip's second call go on while the host sleeps, and count as encoding.
    assert (
        report.step_seconds if options.get("method") == "gossip" else report.computation
    ) >= 0.02
    assert report.encoding + report.transfer > 0
    assert report.computation + report.encoding < report.step_seconds


@pytest.mark.parametrize("in_place", [False, True])
@pytest.mark.parametrize("options", [{}, {"method": "quantized"}, {"density": 0.1}], ids=str)
@pytest.mark.parametrize("kind", [float, np.float32, np.float64, np.atleast_1d, "mixed"])
def test_a_loss_on_the_host_leaves_the_arrays_on_the_gpu(kind, options, in_place, comm, caplog):
    on_gpu, on_host = Averager(comm, **options), Averager(comm, **options)
    for step in range(3):
        gradient = np.random.default_rng([comm.rank, step]).standard_normal(5000, "f4")
        loss = (np.float64 if kind == "mixed" else kind)(comm.rank + step / 3)
        expected = on_host([loss, gradient], samples=comm.rank + 1)
        loss = cupy.asarray(loss) if kind == "mixed" and comm.rank else loss
        given = [loss, cupy.asarray(gradient)]
        found = on_gpu(given, out=given if in_place else None, samples=comm.rank + 1)
        assert type(found[0]) is type(loss)
        for one, other in zip(found, expected, strict=True):
            np.testing.assert_allclose(cupy.asnumpy(one), other, atol=1e-6)
    assert not on_gpu._engine.packing.is_on_host
    assert "copied through the host" not in caplog.text


def test_the_error_for_a_shared_gpu_shows_how_to_select_one(comm, monkeypatch):
    monkeypatch.delenv("NCCL_HOSTID", raising=False)
    monkeypatch.setenv("PAROPT_NCCL", "1")
    with (
        cupy.cuda.Device(0),
        pytest.raises(ConfigError, match=r"cupy\.cuda\.Device\(.*\)\.use\(\)"),
    ):
        Averager(comm)(cupy.ones(8, "f4"))
