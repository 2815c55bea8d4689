"""Jobs on a real Slurm: submitted, followed, stopped, preempted, requeued after a node failure."""

import json
import os
import socket
import sys

import pytest
from deadlines import DEADLINE, TEST_DEADLINE

pytestmark = pytest.mark.timeout(TEST_DEADLINE)

SHORT = "[train]\nepochs = 3\nbatch = 64\n"
# Runs until something stops it, and saves only on a signal.
LONG = "[train]\nepochs = 100000\nbatch = 64\n[model]\nhidden = [16]\n"
STOPPABLE = LONG.replace("100000", "400")
TINY = "[train]\nepochs = 2\nbatch = 64\n[model]\nhidden = [16]\n"
SEARCH = '[objective]\nbenchmark = "sphere"\n[budget]\ngenerations = 20\n'
TUNING = """
[tune]
train = "base.toml"
sampler = "sobol"
trials = 6
[space."train.lr"]
low = 0.01
high = 0.3
"""
# The first rate trains, the second diverges.
SWEEP = """
base = "base.toml"
target.value = 0.3
repeats = 2
[axes]
"train.lr" = [0.1, 1e30]
ranks = [1, 2]
"""
# Waits for SIGTERM; started again, it resumes.
SAVING = """
import signal, sys, time
from pathlib import Path
from mpi4py import MPI
ranks, signalled = MPI.COMM_WORLD, []
signal.signal(signal.SIGTERM, lambda *_: signalled.append(1))
if Path(f"saved-{ranks.rank}").exists():
    print(f"rank {ranks.rank} of {ranks.size} resumes")
    sys.exit()
Path(f"started-{ranks.rank}").touch()
while not signalled:
    time.sleep(0.1)
Path(f"saved-{ranks.rank}").touch()
ranks.Barrier()  # the first rank that ends also ends the others
sys.exit(75)
"""
# An evaluation whose point sets the number of ranks.
STEP = """
import sys, time
from mpi4py import MPI
ranks, wanted = MPI.COMM_WORLD, int(sys.argv[1])
assert ranks.size == wanted, f"{ranks.size} ranks, not {wanted}"
begun = time.time()
time.sleep(0.5)
if ranks.rank == 0:
    with open(sys.argv[2], "a") as file:
        file.write(f"{begun} {time.time()} {wanted}\\n")
    print(wanted)
"""
# An evaluation that records the GPU that it sees.
ON_GPU = """
import os, sys, time
begun = time.time()
time.sleep(0.5)
gpu = os.environ["SLURMD_NODENAME"] + ":" + os.environ["SLURM_STEP_GPUS"]
with open(sys.argv[2], "a") as file:
    file.write(f"{begun} {time.time()} {gpu}\\n")
print(begun % 1)
"""
PROGRAMS = """
[objective]
command = "python simulate.py {n} LOG {x}"
ranks = "n"
[space]
n = { kind = "integer", low = 1, high = 3 }
x = { low = 0.0, high = 1.0 }
[algorithm]
name = "random"
[budget]
evaluations = 14
"""
HELLO = "from mpi4py import MPI; w = MPI.COMM_WORLD; print('rank', w.rank, 'of', w.size)"


def submit(slurm, folder, text, *options, name="run"):
    """Submit a training job and return its number."""
    (folder / f"{name}.toml").write_text(text)
    done = slurm.run(sys.executable, "-m", "paropt_hpc", "submit", f"{name}.toml", *options)
    assert done.returncode == 0, done.stderr
    return done.stdout.split()[1].rstrip(":")


def log_of(folder, name="run"):
    (log,) = (folder / "runs" / name).glob("*.out")
    return log.read_text()


def summary_of(folder, name="run"):
    return json.loads((folder / "runs" / name / "summary.json").read_text())


def records(folder, name="run"):
    lines = (folder / "runs" / name / "metrics.jsonl").read_text().splitlines()
    timed = ("wall_s", "comm_s", "seconds", "straggler")
    return [{k: v for k, v in json.loads(x).items() if k not in timed} for x in lines]


def await_training(slurm, folder, number, name="run"):
    """Wait until a job has trained for an epoch."""
    from cluster import _until

    slurm.wait(number, "RUNNING", "COMPLETED")
    metrics = folder / "runs" / name / "metrics.jsonl"
    _until(lambda: metrics.exists() and metrics.read_text(), "the first epoch", DEADLINE)


def await_array(slurm, number):
    """Wait until all elements of an array have ended well."""
    from cluster import _until

    def ended():
        states = slurm.run("squeue", "-h", "-r", "-j", number, "-o", "%T").stdout.split()
        return not set(states) - {"COMPLETED"}

    _until(ended, f"array {number}", DEADLINE)
    shown = slurm.run("scontrol", "show", "job", "-o", number).stdout
    assert shown.count("JobState=COMPLETED") == shown.count("JobState="), shown


def test_srun_starts_one_world(slurm, folder, srun):
    done = slurm.run(*srun, "-N2", "--ntasks-per-node=1", sys.executable, "-c", HELLO)
    assert sorted(done.stdout.split("\n")) == ["", "rank 0 of 2", "rank 1 of 2"], done.stderr


def test_bench_runs_under_srun(slurm, folder, srun):
    command = (*srun, "-N2", "--ntasks-per-node=1", sys.executable)
    done = slurm.run(
        *command, "-m", "paropt_hpc", "bench", "--seconds=2", "--dir=out", timeout=DEADLINE
    )
    assert done.returncode == 0, done.stderr
    assert json.loads((folder / "out" / "bench.json").read_text())["provenance"]["ranks"] == 2
    assert "all-reduce" in (folder / "out" / "bench.md").read_text()


@pytest.mark.parametrize("wrong", ["none", "other"])
def test_the_wrong_plugin_is_named(slurm, folder, mpi, wrong):
    """Every process would be rank 0 of 1; only MPICH itself reports the mismatch."""
    plugin = {"pmi2": "pmix", "pmix": "pmi2"}[mpi] if wrong == "other" else wrong
    number = submit(slurm, folder, SHORT, "--nodes", "2", "--mpi", plugin, "--time", "10m")
    assert slurm.wait(number, "COMPLETED", "FAILED")["JobState"] == "FAILED"
    itself = (mpi, plugin) == ("pmi2", "pmix")
    assert ("unsupported PMI version" if itself else f"srun --mpi={mpi}") in log_of(folder)
    assert not (folder / "runs/run/metrics.jsonl").exists()


def test_mpiexec_inside_a_job(slurm, folder):
    (folder / "run.toml").write_text(SHORT)
    script = folder / "job.sbatch"
    script.write_text(
        "#!/bin/bash\n#SBATCH --nodes=2 --ntasks-per-node=2 --output=job.out\n"
        f"mpiexec -n 4 {sys.executable} -m paropt_hpc train run.toml\n"
    )
    done = slurm.run("sbatch", "--wait", script, timeout=DEADLINE)
    assert done.returncode == 0, (folder / "job.out").read_text()
    assert summary_of(folder)["ranks"] == 4


def test_submit_and_follow(slurm, folder):
    (folder / "run.toml").write_text(SHORT)
    command = (sys.executable, "-m", "paropt_hpc", "submit", "run.toml", "--follow")
    done = slurm.run(*command, "--nodes", "2", "--time", "10m", timeout=DEADLINE)
    assert done.returncode == 0, done.stderr + done.stdout
    assert "RUNNING" in done.stdout
    assert f"results in {folder}/runs/run" in done.stdout
    assert done.stdout.rstrip().endswith("COMPLETED")
    assert summary_of(folder)["ranks"] == 2
    assert json.loads((folder / "runs/run/job.json").read_text())["job_id"] in done.stdout


@pytest.mark.parametrize(
    ("template", "title", "text", "options"),
    [
        ("gpu", "on GPUs", SHORT, ("--gpus-per-node", "2")),
        ("gossip", "by gossip", SHORT + '[strategy]\nname = "gossip"\n', ()),
        (
            "parameter-server",
            "with a parameter server",
            SHORT + '[strategy]\nname = "parameter-server"\n',
            (),
        ),
        ("islands", "islands", SEARCH, ()),
    ],
)
def test_a_template_runs(slurm, folder, template, title, text, options):
    number = submit(slurm, folder, text, "--nodes", "2", "--time", "10m", *options)
    ended = slurm.wait(number, "COMPLETED", "FAILED", seconds=DEADLINE)
    assert ended["JobState"] == "COMPLETED", log_of(folder)
    assert title in (folder / "runs/run/job.sbatch").read_text().splitlines()[1]
    assert summary_of(folder)["ranks"] == 2


def test_a_program_saves_in_time_and_is_started_again(slurm, folder):
    from cluster import _until

    (folder / "train.py").write_text(SAVING)
    command = (sys.executable, "-m", "paropt_hpc", "submit", "--nodes", "2", "--time", "10m")
    done = slurm.run(*command, "--", sys.executable, "train.py")
    assert done.returncode == 0, done.stderr
    number = done.stdout.split()[1].rstrip(":")
    _until(lambda: len([*folder.glob("started-*")]) == 2, "both ranks", DEADLINE)
    slurm.run("scancel", "--batch", "--signal=USR1", number)
    ended = slurm.wait(number, "COMPLETED", "FAILED", "CANCELLED", seconds=DEADLINE)
    log = log_of(folder, "train")
    assert ended["JobState"] == "COMPLETED", log
    assert "rank 1 of 2 resumes" in log


def test_a_program_does_not_start_with_the_wrong_plugin(slurm, folder, mpi):
    (folder / "train.py").write_text("print('has started')")
    plugin = {"pmi2": "pmix", "pmix": "pmi2"}[mpi]
    command = (sys.executable, "-m", "paropt_hpc", "submit", "--nodes", "2", "--time", "10m")
    done = slurm.run(*command, "--mpi", plugin, "--follow", "--", sys.executable, "train.py")
    assert "ended as FAILED" in done.stderr
    assert "has started" not in done.stdout


def test_the_elements_of_a_tuning_share_its_trials(slurm, folder):
    (folder / "base.toml").write_text(TINY)
    number = submit(slurm, folder, TUNING, "--array", "0-2", "--nodes", "2", "--time", "10m")
    await_array(slurm, number)
    trials = [
        int(line.partition(",")[0])
        for part in range(3)
        for line in (folder / f"runs/run/evaluations-{part}.csv").read_text().splitlines()[1:]
    ]
    assert trials == [0, 3, 1, 4, 2, 5]
    # The whole search has nothing left to try, and shows them all.
    done = slurm.run(sys.executable, "-m", "paropt_hpc", "tune", "run.toml", "--resume")
    assert done.returncode == 0, done.stderr
    assert "all, in evaluations.csv" in done.stdout
    assert len((folder / "runs/run/evaluations.csv").read_text().splitlines()) == 1


def test_evaluations_are_mpi_programs_of_several_sizes(slurm, folder):
    """Each is a job step; together they never use more cores than the job has.

    They do not wait for the GPUs of the job, which they do not use.
    """
    (folder / "simulate.py").write_text(STEP)
    text = PROGRAMS.replace("LOG", str(folder / "steps"))
    options = ("--nodes", "2", "--ntasks-per-node=4", "--gpus-per-node=2", "--time", "10m")
    number = submit(slurm, folder, text, *options)
    ended = slurm.wait(number, "COMPLETED", "FAILED")
    assert ended["JobState"] == "COMPLETED", log_of(folder)
    summary = summary_of(folder)
    assert (summary["evaluations"], summary["failures"]) == (14, {}), summary["causes"]
    runs = [
        [float(word) for word in line.split()]
        for line in (folder / "steps").read_text().splitlines()
    ]
    assert {ranks for *_, ranks in runs} == {1, 2, 3}
    busy = [sum(r for begin, end, r in runs if begin <= time <= end) for time, *_ in runs]
    assert 4 <= max(busy) <= 8


def test_a_time_limit_frees_the_cores_of_an_evaluation(slurm, folder):
    """The first evaluation hangs; each of them needs all cores."""
    code = "import os, sys, time\nnew = not os.path.exists(sys.argv[2])\n"
    code += "open(sys.argv[2], 'w').close()\ntime.sleep(600 * new)\nprint(1.0)\n"
    (folder / "simulate.py").write_text(code)
    text = PROGRAMS.replace("LOG", str(folder / "begun")).replace("= 14", "= 3")
    text = text.replace('ranks = "n"', "cores = 4\ntime_limit = 8.0")
    number = submit(slurm, folder, text, "--nodes", "1", "--ntasks-per-node=4", "--time", "10m")
    ended = slurm.wait(number, "COMPLETED", "FAILED")
    assert ended["JobState"] == "COMPLETED", log_of(folder)
    assert summary_of(folder)["failures"] == {"out of time": 1}


def test_concurrent_evaluations_have_separate_gpus(slurm, folder):
    (folder / "simulate.py").write_text(ON_GPU)
    text = PROGRAMS.replace("LOG", str(folder / "steps")).replace('ranks = "n"', "gpus = 1")
    options = ("--nodes", "2", "--ntasks-per-node=4", "--gpus-per-node=2", "--time", "10m")
    number = submit(slurm, folder, text, *options)
    ended = slurm.wait(number, "COMPLETED", "FAILED")
    assert ended["JobState"] == "COMPLETED", log_of(folder)
    assert summary_of(folder)["failures"] == {}, summary_of(folder)["causes"]
    runs = [line.split() for line in (folder / "steps").read_text().splitlines()]
    assert len({gpu for _, _, gpu in runs}) == 4
    at_once = [
        [gpu for begin, end, gpu in runs if float(begin) <= float(time) <= float(end)]
        for time, *_ in runs
    ]
    assert all(len(gpus) == len(set(gpus)) for gpus in at_once)
    assert max(map(len, at_once)) >= 2


def test_a_search_goes_on_after_a_node_failure(slurm, folder):
    """Slurm requeues the job. A program that dies just before may count as a failure."""
    from cluster import _until

    (folder / "simulate.py").write_text(STEP)
    steps = folder / "steps"
    text = PROGRAMS.replace("LOG", str(steps)).replace("= 14", "= 20")
    text = text.replace('ranks = "n"', 'ranks = "n"\nretries = 1')
    number = submit(slurm, folder, text, "--nodes", "2", "--ntasks-per-node=4", "--time", "10m")
    _until(
        lambda: steps.exists() and steps.read_text().count("\n") >= 4, "four evaluations", DEADLINE
    )
    other = slurm.run(
        "scontrol", "show", "hostnames", slurm.job(number)["NodeList"]
    ).stdout.split()[1]
    slurm.kill_node(other, hangs=True)
    try:
        slurm.wait(number, "PENDING", seconds=90)
    finally:
        slurm.start_node(other)
    slurm.run("scontrol", "update", f"JobId={number}", "StartTime=now", as_root=True)
    ended = slurm.wait(number, "COMPLETED", "FAILED", seconds=DEADLINE)
    assert (ended["JobState"], ended["Restarts"]) == ("COMPLETED", "1"), log_of(folder)
    summary = summary_of(folder)
    assert summary["evaluations"] == 20
    assert sum(summary["failures"].values()) < 8, summary["causes"]  # as many as there are cores


def test_an_element_of_an_array_has_its_own_seed_folder_and_end(slurm, folder):
    """Only the element that gets the signal saves and is requeued, also if it is the last one."""
    number = submit(slurm, folder, LONG, "--array", "3,4", "--time", "10m")
    for element in ("3", "4"):
        await_training(slurm, folder, f"{number}_{element}", f"run/{element}")
    slurm.run("scancel", "--batch", "--signal=USR1", f"{number}_4")
    assert slurm.wait(f"{number}_4", "PENDING", "FAILED", "COMPLETED")["JobState"] == "PENDING"
    assert slurm.job(f"{number}_3")["JobState"] == "RUNNING"
    assert list((folder / "runs/run/4/checkpoints").iterdir())
    assert not list((folder / "runs/run/3/checkpoints").glob("step-*"))
    slurm.run("scancel", number)
    slurm.wait(f"{number}_3", "CANCELLED")
    seeds = {(folder / f"runs/run/{e}/config.toml").read_text().count(f"seed = {e}") for e in "34"}
    assert seeds == {1}


def test_an_experiment_runs_as_jobs_and_loses_no_run(slurm, folder):
    (folder / "base.toml").write_text(TINY)
    (folder / "run.toml").write_text(SWEEP)
    command = (sys.executable, "-m", "paropt_hpc", "submit", "run.toml", "--nodes", "2")
    # Two of the eight runs first; the others then continue where these have ended.
    done = slurm.run(*command, "--array", "0,6", "--follow", "--time", "10m", timeout=DEADLINE)
    assert done.returncode == 2, done.stdout + done.stderr
    assert "1 FAILED" in done.stderr
    done = slurm.run(*command, "--follow", "--time", "10m", timeout=DEADLINE)
    assert "3 COMPLETED, 3 FAILED" in done.stdout, done.stdout + done.stderr
    done = slurm.run(sys.executable, "-m", "paropt_hpc", "experiment", "run.toml", "--report")
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("2 of 2") == 2
    assert done.stdout.count("the loss is") == 4
    done = slurm.run(*command)
    assert "every run has a result" in done.stdout


def test_more_threads_than_real_cores_are_refused(slurm, folder):
    """The nodes claim four cores; the CPU affinity of the ranks decides."""
    cores = len(os.sched_getaffinity(0))
    if cores >= 4:
        pytest.skip("expected: two ranks of two threads each have a core for every thread here")
    options = "--ntasks-per-node=2", "--cpus-per-task=2", "--time=10m"
    unset = "--setup=unset OMP_NUM_THREADS OPENBLAS_NUM_THREADS"  # the job would keep make's
    number = submit(slurm, folder, SHORT, *options, unset)
    assert slurm.wait(number, "COMPLETED", "FAILED")["JobState"] == "FAILED"
    assert f"2 ranks on {socket.gethostname()} start 4 threads on {cores} cores" in log_of(folder)


def test_a_failed_job_is_reported(slurm, folder):
    (folder / "run.toml").write_text(SHORT + "lr = 1e30\n")
    command = (sys.executable, "-m", "paropt_hpc", "submit", "run.toml", "--follow")
    done = slurm.run(*command, "--time", "10m", timeout=DEADLINE)
    assert done.returncode == 2
    assert "ended as FAILED" in done.stderr
    assert "the loss is" in done.stdout


def test_more_tasks_than_a_node_has_cores_are_refused(slurm, folder):
    (folder / "run.toml").write_text(SHORT)
    done = slurm.run(
        sys.executable, "-m", "paropt_hpc", "submit", "run.toml", "--ntasks-per-node", "5"
    )
    assert done.returncode == 2
    assert "a node of partition low has 4" in done.stderr
    assert not (folder / "runs").exists()


@pytest.fixture(scope="module")
def uninterrupted(slurm):
    """The metrics of an uninterrupted run."""
    folder = slurm.user_folder()
    (folder / "run.toml").write_text(STOPPABLE)
    command = (sys.executable, "-m", "paropt_hpc", "submit", folder / "run.toml")
    done = slurm.run(*command, "--nodes", "2", "--time", "10m", "--run-dir", folder / "runs/run")
    number = done.stdout.split()[1].rstrip(":")
    assert slurm.wait(number, "COMPLETED", "FAILED", seconds=DEADLINE)["JobState"] == "COMPLETED"
    return records(folder)


@pytest.mark.parametrize("how", ["preempted", "out of time"])
def test_a_stopped_job_resumes_with_the_same_result(slurm, folder, uninterrupted, how):
    number = submit(slurm, folder, STOPPABLE, "--nodes", "2", "--time", "10m")
    await_training(slurm, folder, number)
    if how == "preempted":
        urgent = slurm.run("sbatch", "--parsable", "-phigh", "-N3", "--exclusive", "--wrap=sleep 1")
        slurm.wait(urgent.stdout.strip(), "COMPLETED")
    else:  # asks for what the supervisor does before the time limit
        slurm.run("scancel", "--batch", "--signal=USR1", number)
    ended = slurm.wait(number, "COMPLETED", "FAILED", "CANCELLED", seconds=DEADLINE)
    assert ended["JobState"] == "COMPLETED", log_of(folder)
    assert int(ended["Restarts"]) >= 1
    assert "stopped by SIGTERM" in log_of(folder)
    assert records(folder) == uninterrupted


def test_a_job_whose_time_is_nearly_up_is_requeued(slurm, folder):
    number = submit(slurm, folder, LONG, "--nodes", "2", "--time", "2m", "--signal-before", "95")
    await_training(slurm, folder, number)
    requeued = slurm.wait(number, "PENDING", "FAILED", "TIMEOUT", "COMPLETED", seconds=100)
    assert requeued["JobState"] == "PENDING", log_of(folder)
    assert list((folder / "runs/run/checkpoints").iterdir())
    slurm.run("scancel", number)
    slurm.wait(number, "CANCELLED")


def test_a_cancelled_job_stays_cancelled(slurm, folder):
    number = submit(slurm, folder, LONG, "--nodes", "2", "--time", "10m")
    await_training(slurm, folder, number)
    slurm.run("scancel", number)
    assert slurm.wait(number, "CANCELLED", "PENDING", "FAILED")["JobState"] == "CANCELLED"


def test_an_exception_on_one_rank_ends_the_job(slurm, folder, srun):
    (folder / "fails.py").write_text(
        "from mpi4py import MPI\n"
        "if MPI.COMM_WORLD.rank == 1:\n    raise ValueError('no luck')\n"
        "MPI.COMM_WORLD.Barrier()\n"
    )
    command = (*srun, "-N2", "--ntasks-per-node=1", "--kill-on-bad-exit=1")
    done = slurm.run(*command, sys.executable, "-m", "mpi4py", "fails.py", timeout=60)
    assert done.returncode != 0
    assert "Traceback" in done.stderr  # Slurm may kill the rank before the rest arrives


def test_an_averager_notices_a_wrong_start(slurm, folder, mpi, srun):
    (folder / "loop.py").write_text(
        "from mpi4py import MPI\nfrom paropt_hpc import Averager\n"
        "if MPI.COMM_WORLD.rank == 1:\n    raise ValueError('no data')\n"
        "Averager(MPI.COMM_WORLD)\n"
    )
    rest = "-N2", "--ntasks-per-node=1", "env", f"XDG_CACHE_HOME={folder}", sys.executable
    assert "RankFailed" in slurm.run(*srun, *rest, "loop.py", timeout=60).stderr
    assert f"--mpi={mpi}" in slurm.run("srun", "--mpi=none", *rest, "loop.py", timeout=60).stderr


def test_every_rank_has_its_own_gpu(slurm, folder, srun):
    (folder / "devices.py").write_text(
        "import os, sys\n"
        "from paropt_hpc.comm import world\n"
        "from paropt_hpc.cluster.inspection import local_device\n"
        "from paropt_hpc.cluster.inspection import visible_devices\n"
        "with world() as comm:\n"
        "    count = len(visible_devices(os.environ))\n"
        "    line = f'{comm.rank} of {comm.size}: {local_device(comm, count)} of {count}'\n"
        "    if comm.rank == 0: print(*sorted(comm.gather_texts(line)), sep='\\n')\n"
        "    else: comm.gather_texts(line)\n"
    )
    command = (*srun, "-N1", "-n2", "--gpus-per-node=2")
    done = slurm.run(*command, sys.executable, "-m", "mpi4py", "devices.py")
    assert done.stdout.split("\n")[:2] == ["0 of 2: 0 of 2", "1 of 2: 1 of 2"], done.stderr


def test_a_job_is_requeued_after_a_node_failure(slurm, folder):
    text = LONG + "[checkpoint]\nevery_epochs = 20\n"
    number = submit(slurm, folder, text, "--nodes", "1", "--time", "10m")
    await_training(slurm, folder, number)
    first = slurm.job(number)["NodeList"]
    slurm.kill_node(first, hangs=True)
    try:
        slurm.wait(number, "PENDING", seconds=90)
        slurm.run("scontrol", "update", f"JobId={number}", "StartTime=now", as_root=True)
        second = slurm.wait(number, "RUNNING", seconds=DEADLINE)
        assert second["NodeList"] != first
        assert int(second["Restarts"]) == 1
    finally:
        slurm.run("scancel", number)
        slurm.start_node(first)
