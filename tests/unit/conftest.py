import signal
import sys

import pytest
from hypothesis import HealthCheck, settings

from paropt_hpc.kernels import backend

# The kernels are pure, so a fixture that only selects one may be shared by the examples of a test.
settings.register_profile(
    "paropt",
    deadline=None,
    max_examples=40,
    derandomize=True,
    database=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
settings.load_profile("paropt")


@pytest.fixture(autouse=True)
def uncached_backend():
    """Let every test choose its PAROPT_BACKEND."""
    backend.implementation.cache_clear()
    yield
    backend.implementation.cache_clear()


@pytest.fixture(autouse=True)
def no_mpi():
    """Fail a test that starts MPI in this process, where a later error could abort all tests."""
    before = sys.modules.get("mpi4py.MPI")
    with pytest.MonkeyPatch.context() as patch:
        if before and (command := sys.modules.get("paropt_hpc.cli.main")):
            patch.setattr(command, "abort", lambda status: None)  # another suite has started MPI
        yield
    assert sys.modules.get("mpi4py.MPI") is before, "start MPI in another process: run_python(...)"


native = backend.native_module()
NATIVE_PATHS = []
if native is not None:
    # The quick tests take the instruction set that this machine uses. All of them split work among
    # threads alike, so that one test with two threads suffices.
    NATIVE_PATHS = [
        pytest.param(f"{isa}-1", marks=() if isa == native.isa() else pytest.mark.medium)
        for isa in native.isas()
    ] + [f"{native.isa()}-2"]


@pytest.fixture(params=["reference", *NATIVE_PATHS])
def path(request, monkeypatch):
    """Run the test by each implementation, instruction set and number of threads."""
    if request.param == "reference":
        monkeypatch.setenv("PAROPT_BACKEND", "reference")
        yield request.param
        return
    monkeypatch.setenv("PAROPT_BACKEND", "native")
    before = native.isa(), native.openmp_threads(), native.entries_per_thread()
    isa, threads = request.param.split("-")
    native.set_isa(isa)
    native.set_openmp_threads(int(threads))
    native.set_entries_per_thread(2**17)  # two threads for short arrays as well
    yield request.param
    native.set_isa(before[0])
    native.set_openmp_threads(before[1])
    native.set_entries_per_thread(before[2])


@pytest.fixture
def python_hears_ctrl_c():
    """Install Python's handler, which is missing in a background job of a shell."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)
