"""What each launcher and each plugin of Slurm really sets, alone and inherited.

The rows of Slurm 22.05, Hydra, gforker and Open MPI 5 are what these programs set. That of Cray's
plugin since 23.02 follows Slurm's source. The others have only the variables that the package
reads, and the application's number.
"""

import os
import subprocess
import sys
from functools import partial
from itertools import product
from typing import NamedTuple

import pytest

from paropt_hpc._util import launcher_env
from paropt_hpc._util.mpi_import import _is_launched
from paropt_hpc.torch.backend.launcher import ranks


class Place(NamedTuple):
    rank: int
    size: int
    local_rank: int
    local_size: int


def places(size, per_node):
    return [Place(rank, size, rank % per_node, per_node) for rank in range(size)]


def named(**values):
    return {name: str(value) for name, value in values.items()}


def prefixed(prefix, at):
    return named(**{f"{prefix}_{name.upper()}": value for name, value in at._asdict().items()})


def pmi(at):
    return named(PMI_FD=6, PMI_RANK=at.rank, PMI_SIZE=at.size)


def hydra(at):
    return pmi(at) | named(MPI_LOCALRANKID=at.local_rank, MPI_LOCALNRANKS=at.local_size)


def open_mpi(at):
    return prefixed("OMPI_COMM_WORLD", at) | named(PMIX_RANK=at.rank, PMIX_NAMESPACE="prterun-a@1")


def pals(at):
    own = named(PALS_RANKID=at.rank, PALS_LOCAL_RANKID=at.local_rank, PALS_LOCAL_SIZE=at.local_size)
    return prefixed("PMI", at) | own | named(PALS_APID="5c1d9f0e-77aa-4b1e-9c1f-0d6f3b7a2e10")


def flux(at):
    own = named(FLUX_TASK_RANK=at.rank, FLUX_JOB_SIZE=at.size, FLUX_TASK_LOCAL_ID=at.local_rank)
    return pmi(at) | own


def cray_22(at, step):
    return named(PALS_APID=step, PALS_RANKID=at.rank, PALS_NODEID=at.rank // at.local_size)


def cray_23(at, step):
    later = named(PALS_LOCAL_RANKID=at.local_rank, PMI_JOBID=step.partition(".")[0])
    return cray_22(at, step) | prefixed("PMI", at) | later | named(PMI_UNIVERSE_SIZE=at.size)


# Each with the number of the fields of `Place` that it tells.
MPIEXECS = {
    "hydra": (hydra, 4),
    "gforker": (lambda at: pmi(at) | named(MPI_APPNUM=0), 2),
    "open_mpi": (open_mpi, 4),
    "mvapich": (partial(prefixed, "MV2_COMM_WORLD"), 4),
    "jsrun": (lambda at: prefixed("JSM_NAMESPACE", at) | named(PMIX_RANK=at.rank), 4),
    "pals": (pals, 4),
    "flux": (flux, 3),
}
PLUGINS = {
    "none": lambda at, step: {},
    "pmi2": lambda at, step: pmi(at) | named(PMI_JOBID=step),
    "pmix": lambda at, step: named(PMIX_RANK=at.rank, PMIX_NAMESPACE=f"slurm.pmix.{step}"),
    "cray_shasta 22.05": cray_22,
    "cray_shasta 23.02": cray_23,
}
ALONE = Place(0, 1, 0, 1)


def task(caller, plugin, at, step="7.1"):
    """Return the variables of a task of srun, on nodes from n1 on."""
    node, nodes = at.rank // at.local_size, at.size // at.local_size
    neighbors = range(node * at.local_size, (node + 1) * at.local_size)
    own = named(
        SLURM_JOB_ID=step.partition(".")[0],
        SLURM_STEP_ID=step.partition(".")[2],
        SLURM_STEP_NODELIST=f"n[1-{nodes}]",
        SLURM_STEP_NUM_TASKS=at.size,
        SLURM_STEP_TASKS_PER_NODE=f"{at.local_size}(x{nodes})",
        SLURM_PROCID=at.rank,
        SLURM_LOCALID=at.local_rank,
        SLURM_NODEID=node,
        SLURM_GTIDS=",".join(map(str, neighbors)),
        SLURMD_NODENAME=f"n{node + 1}",
        SLURM_MPI_TYPE=plugin.split()[0],
    )
    environ = caller | own | PLUGINS[plugin](at, step)
    if plugin == "none":
        del environ["SLURM_MPI_TYPE"]
    return environ


def batch(caller, node="n1"):
    """Return the variables of a batch script; sbatch removes none."""
    own = named(SLURM_PROCID=0, SLURM_LOCALID=0, SLURM_NODEID=0, SLURM_GTIDS=0)
    return caller | own | named(ENVIRONMENT="BATCH", SLURM_JOB_ID=7, SLURMD_NODENAME=node)


def shells(step):
    sizes = ALONE, Place(0, 4, 0, 4), Place(3, 4, 1, 2)
    return [task({}, plugin, at, step) for plugin, at in product(PLUGINS, sizes)]


# A login node, a job from there, a job from each shell, and each shell itself.
CALLERS = [{}, batch({}), *map(batch, shells("6.0")), *shells("7.0")]


def assert_place(environ, at, is_srun, told=4):
    assert [*map(int, ranks(environ).values())][:told] == [*at[:told]], environ
    assert (launcher_env.rank(environ) or 0, launcher_env.least_size(environ)[0]) == at[:2], environ
    assert launcher_env.is_srun(environ) == is_srun, environ


@pytest.mark.parametrize("plugin", PLUGINS)
def test_a_task_of_srun_has_its_own_place_whatever_it_inherits(plugin):
    for caller, at in product(CALLERS, [*places(4, 2)[::3], places(2, 1)[0]]):
        is_of_newer_slurm = plugin == "cray_shasta 22.05" and "PMI_UNIVERSE_SIZE" in caller
        if not is_of_newer_slurm:
            assert_place(task(caller, plugin, at), at, is_srun=True)


@pytest.mark.parametrize("name", ["hydra", "open_mpi", "pals", "flux"])
def test_an_mpiexec_inside_a_job_or_a_step_is_the_launcher(name):
    variables, told = MPIEXECS[name]
    for caller, at in product(CALLERS, places(4, 2)[::3]):
        assert_place(caller | variables(at), at, is_srun=False, told=told)


@pytest.mark.parametrize("name", ["mvapich", "jsrun"])
def test_a_launcher_without_pmi_in_a_job_or_a_shell(name):
    variables, _ = MPIEXECS[name]
    alone = [task({}, plugin, ALONE, "7.0") for plugin in PLUGINS]
    for caller, at in product([{}, *map(batch, shells("6.0")), *alone], places(4, 2)[::3]):
        assert_place(caller | variables(at), at, is_srun=False)


@pytest.mark.parametrize("plugin", ["none", "pmix"])
def test_a_rank_that_no_launcher_stands_behind_does_not_hide_a_step(plugin):
    bare = named(PMI_RANK=0, PMI_SIZE=1)
    of_job = prefixed("PMI", ALONE) | named(PMI_JOBID=6, PALS_RANKID=0, PALS_LOCAL_RANKID=0)
    for left, at in product([bare, of_job], places(4, 2)):
        assert_place(task(left, plugin, at), at, is_srun=True)


@pytest.mark.parametrize("plugin", PLUGINS)
def test_an_mpiexec_of_one_rank_inside_a_task(plugin):
    step = task({}, plugin, Place(3, 4, 1, 2))
    for variables in hydra, MPIEXECS["gforker"][0], pals, flux, pmi:
        assert_place(step | variables(ALONE), ALONE, is_srun=False, told=2)


@pytest.mark.parametrize("plugin", PLUGINS)
def test_mvapich_inside_a_task_and_as_the_shell_around_pmi2(plugin):
    variables, _ = MPIEXECS["mvapich"]
    at, inner = Place(3, 4, 1, 2), Place(1, 2, 1, 2)
    assert_place(task({}, plugin, at) | variables(inner), inner, is_srun=False)
    assert_place(task(variables(ALONE), "pmi2", at), at, is_srun=True)


def test_gforker_tells_only_rank_and_size():
    variables, told = MPIEXECS["gforker"]
    for caller, at in product(CALLERS, places(3, 3)[::2]):
        assert_place(caller | variables(at), at, is_srun=False, told=told)


@pytest.mark.parametrize("plugin", PLUGINS)
def test_a_batch_script_has_no_launcher(plugin):
    shells = [(ALONE, "n1"), (Place(0, 2, 0, 2), "n1"), (Place(0, 2, 0, 1), "n3")]
    for at, node in shells:
        environ = batch(task({}, plugin, at, "6.0"), node)
        assert launcher_env.find(environ) is None, environ
        assert (launcher_env.rank(environ) or 0, launcher_env.least_size(environ)[0]) == (0, 1), (
            environ
        )
        assert not _is_launched(environ), environ
        assert "SLURM_MPI_TYPE" not in launcher_env.own(environ)


def test_a_newer_slurm_numbers_the_batch_step():
    environ = batch(task({}, "none", Place(0, 2, 0, 1), "6.0")) | named(SLURM_STEP_ID=-5)
    assert launcher_env.find(environ) is None
    assert "SLURM_STEP_ID" not in launcher_env.own(environ)


def test_the_workers_of_torchrun_belong_to_their_task():
    worker = named(RANK=5, WORLD_SIZE=8, LOCAL_RANK=1, TORCHELASTIC_RUN_ID="none")
    environ = task(batch(shells("6.0")[3]), "none", at := Place(1, 2, 0, 1)) | worker
    assert_place(environ, at, is_srun=True)
    assert worker.items() <= launcher_env.own(environ).items()


def test_the_settings_of_users_stay():
    settings = named(PMIX_MCA_gds="hash", PMI_MMAP_SYNC_WAIT_TIME=600, SLURM_CPU_BIND="cores")
    for shell in shells("6.0"):
        assert settings.items() <= launcher_env.own(batch(shell) | settings).items()


def test_a_shell_from_open_mpi_does_not_hide_a_step_with_pmix():
    for at in places(4, 2):
        assert_place(task(batch(open_mpi(ALONE)), "pmix", at), at, is_srun=True)


@pytest.mark.medium
@pytest.mark.parametrize("name", ["hydra", "open_mpi"])
def test_an_mpiexec_around_srun_is_told_from_one_inside_by_the_processes(name):
    outer = MPIEXECS[name][0](ALONE)
    step = task({}, "none", Place(3, 4, 1, 2))
    show = "import os; from paropt_hpc._util import launcher_env as e; print(e.rank(os.environ))"
    words = " ".join(f"{name}={value}" for name, value in outer.items())
    # The task is a shell that has got its pid from Slurm, and starts Python as a child.
    line = 'SLURM_TASK_PID=$$ {} "$0" -c "$1"; true'

    def rank(inherited, inside):
        command = ["sh", "-c", line.format(inside), sys.executable, show]
        return int(subprocess.check_output(command, env=os.environ | inherited | step))

    assert (rank(outer, ""), rank({}, words)) == (3, 0)
