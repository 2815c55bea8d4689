"""The last steps of a job, with a stand-in for MPI; test_abort.py has real ranks."""

import os
import queue
from unittest.mock import Mock

import pytest

from paropt_hpc.comm import Communicator, SerialCommunicator
from paropt_hpc.comm.adaptive_timeout import AdaptiveTimeout
from paropt_hpc.comm.core import finalize, startup_barrier, watchdog
from paropt_hpc.errors import CollectiveTimeout

pytestmark = pytest.mark.launching


def test_an_abort_records_its_status_for_the_supervisor(monkeypatch, tmp_path, capsys):
    mpi = Mock()
    monkeypatch.setattr(finalize, "_running", lambda: mpi)
    monkeypatch.setattr(finalize, "_OUTPUT_DELAY", 0)
    monkeypatch.setenv("PAROPT_ABORT_RECORD", str(tmp_path / "status"))
    for status in 7, 8:
        with pytest.raises(SystemExit):
            Communicator.abort(SerialCommunicator(), "the disk is full", status)
        mpi.COMM_WORLD.Abort.assert_called_with(status)
    assert (tmp_path / "status").readlink().name == "7"  # the first one is the cause
    assert "the disk is full" in capsys.readouterr().err


def test_the_watchdog_exits_even_if_the_abort_hangs(monkeypatch, capsys):
    statuses, timer = queue.SimpleQueue(), Mock()

    def abort(status):
        watchdog._calls.update(dict.fromkeys(watchdog._calls, (float("inf"), str)))
        statuses.put(status)

    monkeypatch.setattr(watchdog, "abort", abort)
    monkeypatch.setattr(watchdog, "_INTERVAL", 0.001)
    monkeypatch.setattr(watchdog.threading, "Timer", timer)
    with watchdog.deadline(1e-4, lambda: "rank 3 has stopped"):
        assert statuses.get(timeout=60) == 1
    timer.assert_called_once_with(watchdog._ABORT_SECONDS, os._exit, [1])
    assert "rank 3 has stopped" in capsys.readouterr().err


def test_a_task_of_a_pool_gives_up_on_the_other_ranks(monkeypatch):
    mpi_comm = Mock(**{"Ibarrier.return_value.Test.return_value": False})
    monkeypatch.setattr(startup_barrier, "is_in_pool", lambda: True)
    monkeypatch.setattr(startup_barrier, "_MIN_SECONDS", 0)
    monkeypatch.setattr(startup_barrier, "abandoned", kept := [])
    with pytest.raises(CollectiveTimeout, match="COMM_SELF"):
        startup_barrier.await_ranks(mpi_comm, 0.001)
    assert kept == [mpi_comm.Ibarrier()]


def test_a_timeout_is_not_followed_by_another_collective(monkeypatch):
    monkeypatch.setattr(SerialCommunicator, "raise_on_all_ranks", agree := Mock())
    with pytest.raises(CollectiveTimeout):
        AdaptiveTimeout(SerialCommunicator()).raise_on_all_ranks(
            Mock(side_effect=CollectiveTimeout())
        )
    agree.assert_not_called()
