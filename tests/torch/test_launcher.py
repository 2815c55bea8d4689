"""Rank and size of a process, from the environment variables of its launcher."""

import pytest

from paropt_hpc.torch.backend.launcher import ranks

SLURM_JOB = {"SLURM_JOB_ID": "7", "SLURM_NTASKS": "8", "SLURM_PROCID": "0", "SLURM_LOCALID": "0"}
HYDRA = {"PMI_RANK": "5", "PMI_SIZE": "8", "MPI_LOCALRANKID": "1", "MPI_LOCALNRANKS": "4"}


def expected(rank, size, local_rank, local_size):
    names = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE")
    return dict(zip(names, map(str, (rank, size, local_rank, local_size)), strict=True))


def test_mpich():
    assert ranks(HYDRA) == expected(5, 8, 1, 4)


def test_open_mpi():
    names = ("RANK", "SIZE", "LOCAL_RANK", "LOCAL_SIZE")
    found = ranks({f"OMPI_COMM_WORLD_{n}": v for n, v in zip(names, "5814", strict=True)})
    assert found == expected(5, 8, 1, 4)


@pytest.mark.parametrize(
    ("node", "tasks"), [("0", 2), ("2", 2), ("3", 1)], ids=["first", "repeated", "last"]
)
def test_srun(node, tasks):
    step = {
        "SLURM_STEP_NUM_TASKS": "7", "SLURM_STEP_TASKS_PER_NODE": "2(x3),1",
        "SLURM_PROCID": "6", "SLURM_LOCALID": "0", "SLURM_NODEID": node,
    }  # fmt: skip
    assert ranks(SLURM_JOB | step) == expected(6, 7, 0, tasks)


def test_srun_with_the_interface_of_mpich():
    step = {"PMI_RANK": "3", "PMI_SIZE": "4", "SLURM_LOCALID": "1", "SLURM_NODEID": "1"}
    assert ranks(step | {"SLURM_STEP_TASKS_PER_NODE": "2(x2)"}) == expected(3, 4, 1, 2)


def test_mpiexec_inside_a_slurm_job():
    assert ranks(SLURM_JOB | HYDRA) == expected(5, 8, 1, 4)


def test_python_alone():
    assert ranks({}) == {}
    assert ranks(SLURM_JOB) == {}  # in a batch script, without srun
    assert ranks(SLURM_JOB | {"SLURM_STEP_NUM_TASKS": "1"}) == {}  # in the shell of an allocation
