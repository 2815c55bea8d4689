import os
import shutil
import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parent))

from cluster import Cluster, why_not


@pytest.fixture(scope="session")
def slurm():
    """A running cluster of three nodes; skips if none can start."""
    reason = why_not()
    if reason:
        pytest.skip(reason)
    with Cluster() as cluster:
        yield cluster


@pytest.fixture(scope="session")
def mpi():
    """The ``srun --mpi`` plugin for the installed MPI library."""
    from paropt_hpc.cluster.submission import mpi_plugin

    return mpi_plugin()


@pytest.fixture(scope="session")
def for_plain_srun():
    """The variables that the README sets before a plain srun, for the installed MPI library."""
    from paropt_hpc.comm import mpich_wheel

    return {mpich_wheel.NETMOD: "ofi"} if mpich_wheel.is_used() else {}


@pytest.fixture(scope="session")
def srun(mpi, for_plain_srun):
    """Plain srun, as the README starts it."""
    variables = (f"{name}={value}" for name, value in for_plain_srun.items())
    return "env", *variables, "srun", f"--mpi={mpi}"


@pytest.fixture
def folder(slurm, monkeypatch):
    """The working folder, which belongs to the user of the jobs."""
    folder = slurm.user_folder()
    monkeypatch.chdir(folder)
    return folder


@pytest.fixture(scope="session")
def paropt():
    """The installed command, as a path: jobs start in another environment."""
    found = shutil.which("paropt", path=os.environ["PATH"])
    assert found is not None
    return found
