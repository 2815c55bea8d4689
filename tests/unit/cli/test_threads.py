import os

import pytest

from paropt_hpc._util import affinity
from paropt_hpc.cli.threads import share_cores


@pytest.fixture
def eight_cores(monkeypatch):
    monkeypatch.setattr(os, "cpu_count", lambda: 8)
    monkeypatch.setattr(affinity, "_cpuset", lambda: set(range(8)))
    monkeypatch.setattr(os, "sched_getaffinity", lambda process: set(range(8)))


@pytest.mark.parametrize(
    ("environ", "threads"),
    [
        ({}, "8"),
        ({"MPI_LOCALNRANKS": "2"}, "4"),
        ({"OMPI_COMM_WORLD_LOCAL_SIZE": "3"}, "2"),
        ({"MPI_LOCALNRANKS": "64"}, "1"),
        ({"MPI_LOCALNRANKS": "2", "OMP_NUM_THREADS": "7"}, "7"),
    ],
)
def test_ranks_of_a_node_share_its_cores(eight_cores, environ, threads):
    share_cores(environ)
    assert environ["OMP_NUM_THREADS"] == threads


def test_a_bound_rank_uses_its_cores(eight_cores, monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda process: {2, 3, 4})
    environ = {"MPI_LOCALNRANKS": "2"}
    share_cores(environ)
    assert environ["OMP_NUM_THREADS"] == "3"


@pytest.mark.parametrize(("ranks", "yields"), [("8", False), ("9", True)])
def test_more_ranks_than_cores_do_not_spin(eight_cores, ranks, yields):
    environ = {"MPI_LOCALNRANKS": ranks}
    share_cores(environ)
    assert ("MPIR_CVAR_ENABLE_HEAVY_YIELD" in environ) is yields


def test_the_users_setting_for_spinning_is_kept(eight_cores):
    environ = {"MPI_LOCALNRANKS": "9", "MPIR_CVAR_POLLS_BEFORE_YIELD": "50"}
    share_cores(environ)
    assert environ["MPIR_CVAR_POLLS_BEFORE_YIELD"] == "50"


def test_threads_are_not_pinned(eight_cores, monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda process: {0, 1})
    share_cores(environ := {"SLURM_PROCID": "1"})
    assert environ == {"SLURM_PROCID": "1", "OMP_NUM_THREADS": "2", "OPENBLAS_THREAD_TIMEOUT": "18"}
