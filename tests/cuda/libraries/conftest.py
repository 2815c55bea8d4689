"""Tests with the real CuPy and Numba, which `make test-cupy` runs; see ../runtime/README.md."""

import contextlib
import gc
import os
import subprocess
import sys

import pytest
import software_gpu

from paropt_hpc.comm.gpu import nccl_communicators
from paropt_hpc.kernels import device


def require_software():
    if not software_gpu.IS_ACTIVE:
        pytest.skip("expected: needs the GPUs in software, and a GPU is here")


def is_mpich():
    launcher = os.environ.get("PAROPT_MPIEXEC", "mpiexec")
    return "HYDRA" in subprocess.check_output([launcher, "--version"], text=True)


@pytest.fixture(autouse=True)
def quick_processes():
    """Replace the fixture of tests/conftest.py, whose sitecustomize would hide the runtime's."""


@pytest.fixture
def own_gpu():
    """The number of the GPU that is current when a test starts."""
    return 0


@pytest.fixture(autouse=True)
def finished_work(own_gpu):
    """Fail the test whose work fails, even if it never waits for it, and no later test."""
    device.use(own_gpu)
    yield
    if software_gpu.IS_ACTIVE:
        try:
            software_gpu.finish()
        finally:
            software_gpu.recover()


@pytest.fixture
def runtime():
    """The module with the counts of the GPUs in software."""
    require_software()
    # Arrays of earlier tests must not be freed amid this one, which may count calls or hide a GPU.
    gc.collect()
    return software_gpu


@pytest.fixture
def counting():
    """Return a block that yields its counts, or None on a real GPU, where only results count."""
    gc.collect()  # see `runtime`
    return software_gpu.counted if software_gpu.IS_ACTIVE else contextlib.nullcontext


@pytest.fixture
def without_cupy(monkeypatch):
    monkeypatch.setitem(sys.modules, "cupy", None)


@pytest.fixture
def hide_nccl(monkeypatch):
    """Return a function after which this rank cannot load NCCL."""

    def missing():
        raise OSError("libnccl.so.2: cannot open shared object file")

    return lambda: monkeypatch.setattr(nccl_communicators, "library", missing)


@pytest.fixture
def launch():
    """Return a function that runs Python with these arguments, alone or under mpiexec."""

    def run(*arguments, ranks=None, nodes=1, env=None):
        added = dict(env or {})
        if any(name.startswith("EMULATED_") for name in added):
            require_software()
        if nodes > 1 and not software_gpu.IS_ACTIVE and is_mpich():
            added |= {"MPIR_CVAR_NUM_CLIQUES": str(nodes), "MPIR_CVAR_CLIQUES_BY_BLOCK": "1"}
        elif nodes > 1:
            require_software()
            added["EMULATED_RANKS_PER_NODE"] = str(ranks // nodes)
        mpiexec = [os.environ.get("PAROPT_MPIEXEC", "mpiexec"), "-n", str(ranks)] if ranks else []
        # Each node in software has GPUs of its own, unless EMULATED_GPUS limits them.
        has_enough = software_gpu.IS_ACTIVE and nodes > 1 and "EMULATED_GPUS" not in os.environ
        if ranks and ranks > device.count() and not has_enough:
            added |= software_gpu.LOOPBACK
            mpiexec += ["sh", "-c", 'NCCL_HOSTID=rank$$ exec "$@"', "sh"]
        command = [*mpiexec, sys.executable, *map(str, arguments)]
        return subprocess.run(
            command, env=os.environ | added, capture_output=True, text=True, timeout=600
        )

    return run
