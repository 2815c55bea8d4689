"""Forked workers after the parent has started threads: PyTorch's, and those of other runtimes."""

import ctypes
import multiprocessing
import threading
import time
from functools import partial

import numpy as np
import pytest
from scipy.optimize import LinearConstraint

import paropt_hpc
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.metaheuristics.scipy_api import worker_processes

pytestmark = pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")

minimize = partial(
    paropt_hpc.minimize, bounds=[(0, 1)], evaluations=4, workers=2, comm=SerialCommunicator()
)
PR_SET_NAME = 15
WARNED = multiprocessing.get_context("fork").Event()
DEADLINE = 60  # seconds; it only ends a test that would hang


def sleeping(x):
    time.sleep(0.3)
    return x[0]


def waiting(x):
    threading.Event().wait(0.3)
    return x[0]


def asleep_until_warned(x):
    deadline = time.monotonic() + DEADLINE
    while not WARNED.is_set() and time.monotonic() < deadline:
        time.sleep(0.02)
    return x[0]


def stuck(x):
    WARNED.wait(DEADLINE)  # as for a thread that does not exist
    return x[0]


def stuck_later(x):
    sleeping(x)
    return stuck(x)


def release_workers(record):
    WARNED.set()
    return True


@pytest.mark.medium
@pytest.mark.parametrize(
    ("f", "threads", "keys", "runtime"),
    [
        (asleep_until_warned, ["python", "tf_XLAEigen"], {}, "JAX"),
        (asleep_until_warned, ["tf_XLAEigen"], {"method": "random", "parallel": 2}, "JAX"),
        (
            asleep_until_warned,
            ["tf_XLAEigen"],
            {"x0": [0], "constraints": LinearConstraint([1], 1e-9)},
            "JAX",
        ),
        (stuck, ["python"], {}, "OpenMP"),
        (stuck_later, ["python"], {}, "OpenMP"),
        (stuck, ["python"], {"workers": 4, "evaluations": 2}, "OpenMP"),
        (stuck, ["python"], {"workers": 3, "method": "random", "parallel": 2}, "OpenMP"),
        (sleeping, ["python"], {"workers": 4, "evaluations": 1}, None),
        (sleeping, ["python", "async"], {}, None),
        (waiting, [], {}, None),
    ],
)
def test_a_late_first_result_gets_one_warning(f, threads, keys, runtime, monkeypatch, caplog):
    WARNED.clear()
    monkeypatch.setattr(worker_processes._log, "filters", [release_workers])
    monkeypatch.setattr(worker_processes, "_PATIENCE", 0.2)
    monkeypatch.setattr(worker_processes, "_native_threads", lambda: threads)
    assert minimize(f, **keys).nfev
    told = [text for text in caplog.messages if "use mpiexec instead" in text]
    assert [str(runtime) in text for text in told] == [True] * bool(runtime)


def test_a_result_in_time_gets_none(monkeypatch, caplog):
    monkeypatch.setattr(worker_processes, "_native_threads", lambda: ["tf_XLAEigen"])
    assert minimize(np.sum).nfev == 4
    assert "mpiexec" not in caplog.text


def test_only_native_threads_count():
    libc, has_name, may_end = ctypes.CDLL(None), threading.Event(), threading.Event()

    def run():
        libc.prctl(PR_SET_NAME, b"tf_test")
        has_name.set()
        may_end.wait()

    thread = threading.Thread(target=run)
    thread.start()
    has_name.wait()
    try:
        assert "tf_test\n" not in worker_processes._native_threads()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(threading, "enumerate", list)
            assert "tf_test\n" in worker_processes._native_threads()
    finally:
        may_end.set()
        thread.join()


@pytest.mark.medium
@pytest.mark.torch
def test_pytorch_has_one_thread_in_a_worker():
    import torch

    before = torch.get_num_threads()
    torch.set_num_threads(2)
    try:
        assert minimize(lambda x: -torch.get_num_threads()).fun == -1
        assert torch.get_num_threads() == 2
    finally:
        torch.set_num_threads(before)
