"""What all tests share."""

import gc
import logging
import os
import sys
from pathlib import Path

import pytest

collect_ignore = ["fixture"]
pytest_plugins = [  # in tests/plugins
    "suite_grids",
    "suite_ranks",
    "suite_surroundings",
    "suite_selection",
    "suite_markers",
    "suite_outcomes",  # after those that deselect, so that it sees all tests
    "suite_times",
    "suite_output",
    "suite_warnings",
    "suite_without_mpi",
    "suite_installation",
    "suite_nfs",
]

# As under make: ranks share the cores, and the source folder must not hide the installed package.
for variable in "OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "PYTHONSAFEPATH":
    os.environ.setdefault(variable, "1")
if "PAROPT_MPIEXEC" not in os.environ:
    os.environ.setdefault("MPIR_CVAR_POLLS_BEFORE_YIELD", "1")
    os.environ.setdefault("MPIR_CVAR_ENABLE_HEAVY_YIELD", "1")
    if (mpiexec := Path(sys.executable).with_name("mpiexec")).exists():
        os.environ["PAROPT_MPIEXEC"] = str(mpiexec)


def pytest_addoption(parser):
    parser.addoption(
        "--renew-digests", action="store_true", help="store whole runs and trajectories anew"
    )


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keep the garbage collector away from modules and test items, which live to the end."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


def pytest_unconfigure():
    gc.unfreeze()  # or Triton, which PyTorch loads, reports its objects as leaked


@pytest.fixture(autouse=True)
def quick_processes(request):
    """Shorten the Python processes that medium and slow tests start.

    Collecting garbage among imported modules takes a fifth of their time. Quick tests, and those
    of how a process ends, get Python as it is.
    """
    marked = request.node.get_closest_marker
    with pytest.MonkeyPatch.context() as patch:
        if (marked("medium") or marked("slow")) and not marked("shutdown"):
            patch.setenv("PYTHONPATH", str(Path(__file__).with_name("startup")), prepend=os.pathsep)
        yield


@pytest.fixture(autouse=True)
def unchanged_logging():
    """Undo what a command that runs in this process does to the package's logger."""
    log = logging.getLogger("paropt_hpc")
    level, handlers = log.level, log.handlers.copy()
    yield
    log.handlers[:] = handlers
    if log.level != level:
        log.setLevel(level)
