"""A job asks srun for its own resources, not for those of the shell that has submitted it."""

import os
import subprocess

import pytest
from generators.slurm_templates import examples

from paropt_hpc.cluster.supervisor import job_env
from paropt_hpc.comm import mpich_wheel
from paropt_hpc.metaheuristics.objectives.programs.placement import JobSteps, Shares, find_placement
from paropt_hpc.runs.mpi_launchers import _MPICH, Library

JOB = {"ENVIRONMENT": "BATCH", "SLURM_JOB_ID": "7", "SLURM_PROCID": "0", "SLURMD_NODENAME": "n1"}
STEP = {"SLURM_STEP_ID": "0", "SLURM_STEP_NUM_TASKS": "1", "SLURM_STEP_NODELIST": "n[08-10]"}
BINDING = {"VERBOSE": "quiet", "TYPE": "mask_cpu:", "LIST": "0x3"}
BINDING = {f"SLURM_CPU_BIND_{name}": value for name, value in BINDING.items()}
SALLOC = {"SLURM_STEP_ID": "4294967290"}


@pytest.mark.parametrize(
    ("variable", "others", "record", "is_kept"),
    [
        ("SLURM_NTASKS=4", {}, {"NumTasks": "2"}, False),
        ("SLURM_NTASKS=4", {}, {"NumTasks": "4"}, True),
        ("SLURM_NTASKS_PER_NODE=2", {}, {"NtasksPerN:B:S:C": "0:0:*:*"}, False),
        ("SLURM_NTASKS_PER_NODE=2", {}, {"NtasksPerN:B:S:C": "2:0:*:*"}, True),
        ("SLURM_MEM_PER_CPU=100", {}, {"MinMemoryNode": "200M"}, False),
        ("SLURM_MEM_PER_NODE=200", {}, {"MinMemoryNode": "200M"}, True),
        ("SLURM_GPUS=1", {}, {"TRES": "cpu=2,node=1"}, False),
        ("SLURM_GPUS=1", {}, {"TRES": "cpu=2,node=1", "TresPerJob": "gres:gpu:1"}, True),
        ("SLURM_GPUS=1", {}, {"TresPerNode": "gres:gpu:1"}, False),
        ("SLURM_GPUS_ON_NODE=1", {}, {"TresPerNode": "gres:gpu:1"}, True),
        ("SLURM_GPUS_PER_NODE=1", {}, {"TresPerNode": "gres/gpu:2,gres/ssd:1"}, False),
        ("SLURM_GPUS_PER_NODE=a100:2", {}, {"TresPerNode": "gres/gpu:a100:2,gres/ssd:1"}, True),
        ("SLURM_GPUS_PER_TASK=1", {}, {"TresPerTask": "cpu=2,gres/gpu=1"}, True),
        ("SLURM_MEM_PER_GPU=100", {}, {"TresPerJob": "gres/gpu:1"}, False),
        ("SLURM_MEM_PER_GPU=100", {}, {"MemPerTres": "gres/gpu:100"}, True),
        ("SLURM_NTASKS_PER_GPU=2", {}, {"TresPerJob": "gres/gpu:1"}, False),
        ("SLURM_CPUS_PER_TASK=8", {}, {"CPUs/Task": "1"}, False),
        ("SLURM_CPUS_PER_TASK=8", {}, {"CPUs/Task": "8"}, True),
        ("SLURM_TRES_PER_TASK=cpu=8", {}, {"CPUs/Task": "1"}, False),
        ("SLURM_TRES_PER_TASK=cpu=8", {}, {"CPUs/Task": "8", "TresPerTask": "cpu=8"}, True),
        ("SLURM_TRES_PER_TASK=cpu=8", {}, {"JobState": "RUNNING"}, True),  # as squeue tells it
        ("SLURM_CPU_BIND=quiet,mask_cpu:0x3", BINDING, {}, False),
        ("SLURM_CPU_BIND=cores", BINDING, {}, True),
        ("SLURM_MPI_TYPE=none", SALLOC, {}, False),
        ("SLURM_MPI_TYPE=pmi2", SALLOC, {}, False),
        ("SLURM_MPI_TYPE=pmix", SALLOC, {}, True),  # not the site's default, so the user's choice
        ("SLURM_MPI_TYPE=pmi2", {}, {}, True),  # the shell had no plugin
    ],
)
def test_what_the_job_keeps(monkeypatch, variable, others, record, is_kept):
    monkeypatch.setattr(job_env, "default_plugin", lambda: "pmi2")
    name, value = variable.split("=", 1)
    environ = JOB | STEP | others | {name: value}
    assert (name in job_env.job_variables(environ, record, f"# {variable}")) == is_kept
    assert name in job_env.job_variables(JOB | {name: value}, record, "")


@pytest.mark.parametrize("name", ["SLURM_MPI_TYPE", "SLURM_NTASKS"])
def test_what_the_script_assigns_is_its_own(name):
    environ = JOB | STEP | {"PMI_JOBID": "6.0", "SLURM_MPI_TYPE": "pmi2", "SLURM_NTASKS": "4"}
    kept = job_env.job_variables(environ, {"NumTasks": "2"}, f"export {name}=x")
    assert kept == JOB | {name: environ[name]}


@pytest.mark.parametrize("script", ["export SLURM_CPUS_PER_TASK=4", "source site.sh"])
def test_a_script_may_choose_the_cpus_of_its_tasks(script):
    own = {"SLURM_CPUS_PER_TASK": "4"}
    environ = JOB | STEP | own | {"SLURM_TRES_PER_TASK": "cpu=8"}
    assert job_env.job_variables(environ, {"CPUs/Task": "1"}, script) == JOB | own


@pytest.mark.parametrize(
    ("shown", "expected"),
    [
        ({"NumTasks": 2}, "--ntasks-per-node=1"),
        ({"NumTasks": 8}, "--ntasks=8"),
        ({"NumTasks": 8, "NtasksPerNode": 4}, "--ntasks-per-node=4"),
        ({}, "--ntasks-per-node=4"),
    ],
)
def test_a_template_takes_its_tasks_from_the_job(slurm, fake_program, monkeypatch, shown, expected):
    slurm.describe(**shown)
    slurm.configure(is_private=not shown)
    fake_program("paropt", 'echo "$2"')
    tasks = {"SLURM_NTASKS": "8", "SLURM_NTASKS_PER_NODE": "4", "SLURM_JOB_NUM_NODES": "2"}
    for name, value in (JOB | STEP | tasks).items():
        monkeypatch.setenv(name, value)
    command = ["bash", "-c", examples()["mpi4py.sbatch"]]
    assert subprocess.check_output(command, text=True).strip() == expected


@pytest.mark.parametrize(("folder", "expected"), [("wheel", "ofi"), ("site", None)])
def test_a_search_in_such_a_job_starts_steps_that_suit_their_library(
    slurm, tmp_path, folder, expected
):
    (tmp_path / "wheel/mpich").mkdir(parents=True)
    (tmp_path / "wheel/mpich/libfabric.so.1").touch()
    steps = find_placement(JOB | STEP | {"SLURM_JOB_CPUS_PER_NODE": "4"} | mpich_wheel.WORKAROUND)
    assert isinstance(steps, JobSteps)
    steps.choose_launcher(Library(tmp_path, tmp_path / folder / "libmpi.so.12", _MPICH), None)
    with steps.place(Shares(ranks=2)) as place:
        assert place.environment.get(mpich_wheel.NETMOD) == expected
        subprocess.run([*place.launcher, "true"], env=os.environ | JOB, check=True)
    asked = {"mpi": "pmi2", "exact": "", "kill-on-bad-exit": "1", "ntasks": "2", "nodes": "1-2"}
    assert slurm.started()[0]["options"] == asked | {"cpus-per-task": "1", "gres": "none"}


@pytest.mark.parametrize("plugin", ["none", "pmix"])
def test_the_step_number_of_a_batch_script_is_no_sign_of_a_shell(monkeypatch, plugin):
    monkeypatch.setattr(job_env, "default_plugin", lambda: "pmix")
    own = JOB | {"SLURM_MPI_TYPE": plugin, "SLURM_NTASKS": "4"}
    batch = {"SLURM_STEP_ID": "-5", "SLURM_STEPID": "-5"}
    assert job_env.job_variables(own | batch, {"NumTasks": "2"}, "") == own
    assert job_env.job_variables(own | STEP | batch, {"NumTasks": "2"}, "") == JOB
