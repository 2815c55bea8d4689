"""From a command line and a batch script to the commands of job steps."""

import math
import os
import signal
import sys

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paropt_hpc.cluster.sbatch_options import directives
from paropt_hpc.cluster.supervisor import job_steps, rank_wrapper
from paropt_hpc.cluster.supervisor.decisions import JobState
from paropt_hpc.cluster.supervisor.plan import Request, make_plan, read_script
from paropt_hpc.cluster.supervisor.shared_memory_cleanup import own_segments
from paropt_hpc.cluster.supervisor.start import missing_lines, shares_cores
from paropt_hpc.errors import ConfigError

HOSTS = ("n1", "n2", "n3", "n4")
JOB = JobState("RUNNING", HOSTS, start=0, end=3600)
ENVIRON = {"SLURM_JOB_NUM_NODES": "4", "SLURM_CPUS_PER_TASK": "2"}
RANGE = "#SBATCH --nodes=2-4 --no-kill"
TASK = [sys.executable, "-I", "-S", rank_wrapper.__file__, os.devnull, "15"]


def plan(script="", options="", job=JOB, environ=None, **request):
    asked = Request(("./train",), tuple(options.split()), **request)
    return make_plan(asked, read_script(script), ENVIRON | (environ or {}), job)


def test_directives_are_read_as_sbatch_reads_them():
    script = """#!/bin/bash
# a comment

#SBATCH -N 2-4 -k   # --time=1
#SBATCH --job-name "a b" -c2
##SBATCH --signal=USR1
 #SBATCH --mem=1G
#SBATCH\t--open-mode append
module load python
#SBATCH --requeue
"""
    expected = {"nodes": "2-4", "no-kill": "", "job-name": "a b", "cpus-per-task": "2"}
    assert directives(script) == expected | {"open-mode": "append"}


PIECES = [
    "\n#SBATCH ",
    "-N",
    "--nodes=",
    "--signal=",
    "B:",
    "@",
    "-",
    "0",
    "4",
    "'",
    " ",
    "\\",
    "²",
]


@settings(max_examples=100, derandomize=True, deadline=None)
@given(st.lists(st.sampled_from(PIECES), max_size=30).map("".join))
def test_any_script_gives_a_plan(text):
    made = plan(f"#SBATCH {text}")
    assert 1 <= made.min_nodes <= 4
    assert 0 <= made.lead < 3600


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ({}, (4, None, False)),
        ({"script": "#SBATCH -k"}, (4, None, True)),
        ({"script": RANGE}, (2, 1, True)),
        ({"script": "#SBATCH --nodes=6-8"}, (4, 1, True)),  # sbatch --nodes=4 has overridden it
        ({"min_nodes": 3, "options": "--ntasks-per-node 8"}, (3, 8, True)),
        ({"script": RANGE, "environ": {"SLURM_NTASKS": "8"}}, (2, 2, True)),
        ({"script": RANGE, "environ": {"SLURM_NTASKS": "7"}}, (4, None, True)),
        ({"script": RANGE, "options": "-n 3"}, (4, None, True)),
        ({"script": RANGE, "environ": {"SLURM_STEPMGR": "n1"}}, (4, 1, True)),
        ({"script": RANGE, "job": JOB._replace(is_batch=False)}, (2, 1, False)),
    ],
)
def test_when_a_job_may_shrink(arguments, expected):
    made = plan(**arguments)
    assert (made.min_nodes, made.ranks_per_node, made.stands_by) == expected


@pytest.mark.parametrize(
    ("arguments", "lead", "of_slurm"),
    [
        ({}, 120, []),
        ({"job": JOB._replace(end=180)}, 60, []),
        ({"job": JOB._replace(end=math.inf)}, 120, []),
        ({"script": "#SBATCH --signal=B:USR1@600"}, 600, []),
        ({"script": "#SBATCH --signal=SIGUSR1@600", "signal_before": 30}, 30, [signal.SIGUSR1]),
        ({"script": "#SBATCH --signal=R:2"}, 0, [signal.SIGINT]),
    ],
)
def test_when_the_signal_comes(arguments, lead, of_slurm):
    made = plan(**arguments)
    assert (made.lead, made.stop_signals) == (lead, (signal.SIGTERM, *of_slurm))


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"signal_before": 3600}, "01:00:00 leaves no time for a checkpoint"),
        ({"options": "--label", "srun": False}, "--label is no option of paropt run"),
        ({"options": "-c 0"}, "--cpus-per-task must be a number of at least 1, got '0'"),
        ({"options": "--ntasks-per-node=two"}, "--ntasks-per-node must be a number"),
    ],
)
def test_an_impossible_request(arguments, text):
    with pytest.raises(ConfigError, match=text):
        plan(**arguments)


@pytest.mark.parametrize(
    ("environ", "options", "threads"),
    [
        ({}, "", "2 2 2"),
        ({"OMP_NUM_THREADS": ""}, "-c4", "4 4 4"),
        ({"SRUN_CPUS_PER_TASK": "3"}, "", "3 3 3"),
        ({"OMP_NUM_THREADS": "7"}, "-c4", "7 7 7"),
        ({"MKL_NUM_THREADS": "5"}, "", "2 2 5"),
        ({"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "6"}, "", "1 6 1"),
    ],
)
def test_a_number_of_threads_that_is_set_stays(environ, options, threads):
    variables = plan(options=options, environ=environ).variables
    names = "OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"
    assert [variables[name] for name in names] == threads.split()


def test_the_tasks_are_one_job_for_pytorch():
    assert plan().variables["PAROPT_TORCH_ENV"] == "1"


@pytest.mark.parametrize("given", ["", "24"])
def test_the_threads_of_openblas_do_not_spin(given):
    variables = plan(environ={"OPENBLAS_THREAD_TIMEOUT": given}).variables
    assert variables["OPENBLAS_THREAD_TIMEOUT"] == (given or "18")


def test_other_settings_of_the_user_stay():
    own = {"PAROPT_TORCH_ENV": "0", "PYTHONUNBUFFERED": "0", "TORCH_ELASTIC_SHUTDOWN_TIMEOUT": "9"}
    assert own.items() <= plan(environ=own).variables.items()
    independent = {"SLURM_KILL_BAD_EXIT": "0"}
    made = plan(environ=independent)
    assert "--kill-on-bad-exit=1" not in job_steps.commands(made, independent)[0]
    assert made.grace == plan(options="-K0").grace == math.inf > plan(options="-K").grace


@pytest.mark.parametrize(
    ("arguments", "seconds"),
    [
        ({}, 120),
        ({"signal_before": 600}, 600),
        ({"signal_before": 5}, 30),
        ({"script": "#SBATCH --signal=USR1@300"}, 300),
    ],
)
def test_ranks_and_the_workers_of_torchrun_get_the_time_for_saving(arguments, seconds):
    made = plan(**arguments)
    assert made.grace == int(made.variables["TORCH_ELASTIC_SHUTDOWN_TIMEOUT"]) == seconds


def test_a_helper_inherits_nothing_that_is_meant_for_ranks():
    of_job = {"SLURM_JOB_ID": "7", "SLURM_CONF": "/a", "SLURM_JOB_NUM_NODES": "4", "PATH": "/bin"}
    names = "GPUS", "GRES", "MEM_PER_GPU", "HOSTFILE", "TASK_PROLOG", "WAIT", "OF_A_LATER_VERSION"
    others = [*(f"SLURM_{name}" for name in names), "SRUN_OUTPUT", "PYXIS_CONTAINER_IMAGE"]
    assert job_steps.helper_environment(of_job | dict.fromkeys(others, "1"), HOSTS) == of_job
    assert "--gres=none" in job_steps.on_each_node(HOSTS, "a")


@pytest.mark.parametrize(
    ("script", "changes", "text"),
    [
        ("", {}, "does not show the script"),
        ("date", {}, "--open-mode=append"),
        ("date", {"may_requeue": False}, "#SBATCH --requeue"),
        ("", {"is_batch": False}, "no batch script"),
        ("#SBATCH --open-mode=append -N2-4", {}, "#SBATCH --no-kill"),
        ("#SBATCH --open-mode=append --signal=B:USR1@90", {}, "exec paropt run"),
    ],
)
def test_a_missing_line_is_named(script, changes, text):
    (line,) = missing_lines(
        Request(("a",)), read_script(script), {}, JOB._replace(**changes), in_shell=True
    )
    assert text in line


def test_a_complete_script_lacks_nothing():
    script, environ = f"{RANGE} --signal=B:USR1@90", {"SLURM_OPEN_MODE": "a"}
    assert not [*missing_lines(Request(("a",)), read_script(script), environ, JOB, in_shell=False)]


@pytest.mark.parametrize(
    ("script", "ignores"),
    [
        ("module load a || exit\nparopt run \\\n  -- a > log 2>&1\n\n# the end\n", False),
        ("python -m paropt_hpc run -- a || sbatch $0\ndate", False),
        ("paropt run -- a\nstatus=$?\ncp out ~\nexit $status", False),
        ("if paropt run -- a; then date; fi", False),
        ("module load a || exit\nparopt run -- a\ndate", True),
        ("paropt run -- a\necho status $?", True),
        ("paropt run -- a | tee log", True),
        ("paropt run -- a; date", True),
        ("paropt run -- a\nparopt run -- b", True),
        ("bash other.sh", True),
        ("paropt run -- python -c 'a; b'  # that's all", False),
        ("paropt run -- a  # it's slow\necho 'done'", True),
        ("paropt run -- a || exit\nparopt run -- b", False),
        ("paropt run -- a || exit\nparopt run -- b\ndate", True),
        ("paropt run -- a\nif [ $? -ne 0 ]; then exit 1; fi\ndate", False),
        ('paropt run -- a | tee log\nexit "${PIPESTATUS[0]}"', False),
        ("module load a\n[ $? = 0 ] || exit\nparopt run -- a\ndate", True),
        ("paropt run -- a\ncp out ~\nexit $?", True),
        ('paropt run -- a\nstatus=$?\necho "status $status"', True),
        ("paropt run -- a || echo failed", True),
        ("paropt run -- a || true\ndate", True),
    ],
)
def test_whether_a_script_ignores_the_status(script, ignores):
    assert read_script(script).ignores_status == ignores


def test_hyperthreads_are_noticed():
    node = {"Sockets": "2", "CoresPerSocket": "16", "CPUTot": "64"}
    assert shares_cores(node, {}, threads=8, cpus=8)
    assert not shares_cores(node, {}, threads=8, cpus=16)
    assert not shares_cores(node, {"SLURM_HINT": "multithread"}, threads=8, cpus=8)
    assert not shares_cores(node | {"CPUTot": "32"}, {}, threads=8, cpus=8)
    assert not shares_cores({}, {}, threads=8, cpus=8)


def test_the_commands_of_a_program():
    check, program = job_steps.commands(plan(RANGE, "--label", mpi="pmix", check="runs/a"), {})
    srun = "srun --kill-on-bad-exit=1 --cpus-per-task=2 --mpi=pmix --ntasks-per-node=1 --overlap"
    assert program == [*srun.split(), "--cpu-bind=cores", "--label", *TASK, "./train"]
    assert check[-2:] == ["info", "--check=runs/a"]
    assert "--input=none" in check
    assert job_steps.commands(plan(srun=False), {}) == [[*TASK, "./train"]]


@pytest.mark.parametrize("option", ["--multi-prog", "--bcast=/tmp/a", "--container-image=a"])
def test_srun_gets_the_command_itself_if_it_is_no_program_of_this_system(option):
    assert job_steps.commands(plan(options=option), {})[0][-2:] == [option, "./train"]


@pytest.mark.parametrize(
    ("command", "variable", "is_direct"),
    [
        (["apptainer", "exec", "--sharens", "a.sif", "b"], "", True),
        (["bash", "-c", "exec singularity run --sharens a"], "", True),
        (["/bin/apptainer", "run", "a"], "1", True),
        (["apptainer", "run", "a"], "0", False),
        (["python", "a"], "1", False),
    ],
)
def test_containers_that_share_a_namespace_have_one_parent(command, variable, is_direct):
    made = plan()._replace(request=Request(tuple(command)))
    (words,) = job_steps.commands(made, {"APPTAINER_SHARENS": variable})
    assert (sys.executable not in words) == is_direct


def test_ranks_are_not_confined_to_one_cpu_unless_the_job_says_so():
    made = plan("#SBATCH --exclusive", environ={"SLURM_CPUS_PER_TASK": ""})
    assert job_steps.commands(made, {}) == [["srun", "--kill-on-bad-exit=1", *TASK, "./train"]]


def test_a_choice_about_hyperthreads_is_not_overridden():
    assert "--cpu-bind=cores" not in job_steps.commands(plan(), {"SLURM_HINT": "nomultithread"})[0]
    assert "--cpu-bind=cores" not in job_steps.commands(plan(options="--threads-per-core=1"), {})[0]


def test_the_plan_knows_whether_the_ranks_follow_the_nodes():
    assert plan(RANGE, "--ntasks-per-node=3").node_range == (2, 4)
    assert plan(RANGE, "--ntasks=3").node_range is None
    assert plan().node_range is None


def test_the_variables_follow_the_remaining_nodes():
    variables = job_steps.program_environment(
        plan(RANGE, "--ntasks-per-node=3"), ENVIRON, HOSTS[1:3]
    )
    names = "JOB_NODELIST", "NNODES", "NTASKS", "TASKS_PER_NODE", "JOB_CPUS_PER_NODE"
    assert [variables[f"SLURM_{name}"] for name in names] == ["n2,n3", "2", "6", "3(x2)", "6(x2)"]


def test_only_segments_of_this_job_are_its_own():
    """The hashes are those that MPICH 5.0 has made for the steps of two jobs."""
    own, other = "/dev/shm/mpich_shm_94881b3b_0", "/dev/shm/mpich_shm_adaaecd4_0"
    found = [own, other, f"{own}.bak", "/dev/shm/mpich_shm_", own.replace("/dev/shm", "/home")]
    assert own_segments(found, "9842801") == [own]
    assert own_segments(found, "9842800") == [other]
