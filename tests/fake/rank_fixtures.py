"""Fixtures of the MPI tests; all ranks run the same tests in the same order."""

import os
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import hypothesis
import pytest
from mpi4py import MPI

from paropt_hpc.comm import Communicator
from paropt_hpc.kernels import backend

# Every rank must draw the same examples: no random seed, no database of past failures.
hypothesis.settings.register_profile(
    "ranks",
    derandomize=True,
    database=None,
    deadline=None,
    max_examples=25,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],  # a busy machine is no failure
)
hypothesis.settings.load_profile("ranks")

# `make test-mpi` runs them with PAROPT_CHECK=0, as users do, and with 1, which explains a hang.
os.environ.setdefault("PAROPT_TIMEOUT", "120")


@pytest.fixture(autouse=True)
def uncached_backend() -> Iterator[None]:
    """Let every test choose its PAROPT_BACKEND."""
    backend.implementation.cache_clear()
    yield
    backend.implementation.cache_clear()


@pytest.fixture(autouse=True, scope="session")
def without_disk() -> Iterator[None]:
    """Skip fsync: no test can see whether bytes have reached the disk."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", lambda descriptor: None)
        yield


@pytest.fixture
def world() -> MPI.Intracomm:
    return MPI.COMM_WORLD


@pytest.fixture
def comm(world: MPI.Intracomm) -> Iterator[Communicator]:
    with Communicator(world) as made:
        yield made


@pytest.fixture
def folder(world: MPI.Intracomm) -> Iterator[Path]:
    """One folder for all ranks."""
    made = tempfile.TemporaryDirectory() if world.Get_rank() == 0 else None
    yield Path(world.bcast(made.name if made else None))
    world.Barrier()
    if made:
        made.cleanup()


@pytest.fixture
def report_faults(world: MPI.Intracomm) -> Callable[[list[str]], None]:
    """Fail on all ranks if one reports faults: if only one stopped, the others would wait."""

    def check(faults: list[str]) -> None:
        found = {rank: texts for rank, texts in enumerate(world.allgather(faults)) if texts}
        assert not found, found

    return check


@pytest.fixture
def tmp_path() -> Iterator[Path]:
    """A folder of this rank only: pytest's are numbered and cleaned by all ranks at once."""
    with tempfile.TemporaryDirectory() as folder:
        yield Path(folder)
