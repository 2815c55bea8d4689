"""``paropt run`` in a user's own batch script, the files of slurm/, and scripts of releases."""

import json
import re
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
from batch_job import Job
from cluster import Cluster, _until
from deadlines import DEADLINE, TEST_DEADLINE

pytestmark = pytest.mark.timeout(TEST_DEADLINE)

ROOT = Path(__file__).parents[2]
COMPLAINT = re.compile("error:|paropt: warning:|Traceback")
SHORT = "[train]\nepochs = 2\nbatch = 64\n[model]\nhidden = [16]\n"
SEARCH = '[objective]\nbenchmark = "sphere"\n[budget]\ngenerations = 20\n'
TUNING = """
tune = { train = "base.toml", sampler = "sobol", trials = 3 }
space."train.lr" = { low = 0.01, high = 0.3 }
"""
# The elements of an array begin together, and save in each step. A plain job only loads.
OVERLAPPING = """
import os, time, torch, torch.distributed as dist
from pathlib import Path
from paropt_hpc.torch import Checkpointer
dist.init_process_group("paropt")
model = torch.nn.Linear(1, 1)
checkpointer = Checkpointer("saved", model=model, minutes=0)
first = checkpointer.load()
if element := os.environ.get("SLURM_ARRAY_TASK_ID"):
    Path(f"ready-{element}").touch()
    while len([*Path().glob("ready-*")]) < 2:
        time.sleep(0.01)
    for step in range(first, 40):
        model.weight.data.fill_(step + 1)
        checkpointer.step()
else:
    print(f"has loaded step {first} and weight {model.weight.item():.0f}")
checkpointer.close()
dist.destroy_process_group()
"""
TORCH = """
import sys, torch, torch.distributed as dist
dist.init_process_group("paropt")
one = torch.ones(1)
dist.all_reduce(one)
print(f"{one.item():.0f} ranks with {sys.argv[1:]}")
dist.destroy_process_group()
"""
# Answers SIGTERM with status 0, as Lightning and Trainer do; finishes in its second start.
POLITE = """
trap 'exit 0' TERM
((${SLURM_RESTART_COUNT:-0})) && { echo finished; exit; }
touch started
while :; do sleep 0.2; done
"""
# The first start ends as after a crash: MPICH does not remove its shared memory.
CRASHING = """
import os, sys
from mpi4py import MPI
if os.environ.get("SLURM_RESTART_COUNT"):
    print("sum", MPI.COMM_WORLD.allreduce(1))
    sys.exit()
with open("/proc/self/maps") as maps, open("segments", "a") as file:
    file.writelines(line.split()[5] + "\\n" for line in maps if "/mpich_shm_" in line)
MPI.COMM_WORLD.Barrier()
os._exit(75)
"""


@pytest.fixture(autouse=True)
def idle_nodes(slurm):
    yield
    slurm.cancel_all()
    slurm.repair()


def test_jobs_are_those_of_an_ordinary_user_in_a_hidden_partition(slurm, folder):
    if slurm.user.pw_uid == 0:
        pytest.skip("no ordinary user can read this checkout and its Python")
    assert slurm.run("srun", "id", "-u").stdout.split() == [str(slurm.user.pw_uid)]
    assert "low" not in slurm.run("sinfo").stdout


def test_it_takes_the_place_of_srun(slurm, folder):
    program = "bash -c 'echo $SLURM_STEP_NUM_TASKS ranks, $OMP_NUM_THREADS threads'"
    lines = (
        f"paropt run --label -- {program}",
        "paropt run -n 1 -N 1 -- bash -c 'exit 3'",
        "echo $?",
    )
    job = Job.of(slurm, folder, "-N2 --ntasks-per-node=2 -c2", *lines, OMP_NUM_THREADS="")
    assert job.end() == ("COMPLETED", 0)
    assert "3: 4 ranks, 2 threads" in job.log()
    assert job.log().endswith("\n3\n")
    assert "lacks `#SBATCH --open-mode=append`" in job.log()


def test_it_names_the_missing_lines(slurm, folder):
    job = Job.of(slurm, folder, "-N2-3 --no-requeue --signal=B:USR1@30", "paropt run true", "true")
    assert job.end() == ("COMPLETED", 0)
    for text in ("`#SBATCH --requeue`", "`#SBATCH --no-kill`", "write `exec paropt run`"):
        assert text in job.log()


@pytest.mark.parametrize("how", ["out of time", "out of time on a range", "preempted", "scancel"])
def test_status_0_after_a_signal_is_not_the_end(slurm, folder, how):
    """Nor does the next line of the script run on half-done work."""
    (folder / "polite.sh").write_text(POLITE)
    options = f"{'-N2-3 --no-kill' if 'range' in how else '-N2'} --time=5 --open-mode=append"
    lead = "--signal-before=$((SLURM_RESTART_COUNT ? 9 : 280))" if "time" in how else ""
    job = Job.of(slurm, folder, options, f"paropt run {lead} -- bash polite.sh", "echo next line")
    job.has_started()
    if how == "preempted":
        slurm.run("sbatch", "-phigh", "-N3", "--exclusive", "--output=/dev/null", "--wrap=true")
    elif how == "scancel":
        slurm.run("scancel", "--signal=TERM", job.number)
    assert job.end() == ("COMPLETED", 1), job.log()
    assert job.log().endswith("finished\nnext line\n")
    assert job.log().count("next line") == 1
    assert not list(folder.glob(".paropt*"))


@pytest.mark.parametrize("option", ["", "--no-srun"])
def test_a_stop_is_noticed_after_a_signal_that_only_asks_for_a_checkpoint(slurm, folder, option):
    (folder / "polite.sh").write_text(f"trap 'echo saved' USR1\n{POLITE}")
    job = Job.of(slurm, folder, "--open-mode=append", f"exec paropt run {option} -- bash polite.sh")
    job.has_started()
    slurm.run("scancel", "--signal=USR1", job.number)
    if not option:
        job.shows("saved")
    slurm.run("scancel", "--signal=TERM", job.number)
    assert job.end() == ("COMPLETED", 1), job.log()


def test_each_element_of_an_array_is_stopped_alone(slurm, folder):
    (folder / "polite.sh").write_text(POLITE.replace("touch started", "touch $SLURM_ARRAY_TASK_ID"))
    job = Job.of(slurm, folder, "--array=0-2 --open-mode=append", "exec paropt run bash polite.sh")
    _until(
        lambda: all((folder / name).exists() for name in "012"), "all elements", DEADLINE, job.log
    )
    for element in (2, 0):  # the last has the number of the array, and the others their own
        slurm.run("scancel", "--batch", "--signal=USR1", f"{job.number}_{element}")
        assert job.end(f"_{element}") == ("COMPLETED", 1), job.log()
    other = slurm.job(f"{job.number}_1")
    assert (other["JobState"], other["Restarts"]) == ("RUNNING", "0")


def test_a_signal_that_the_script_asks_of_slurm_takes_the_place_of_ours(slurm, folder):
    (folder / "polite.sh").write_text(POLITE.replace("TERM", "USR1"))
    options = "--time=5 --signal=USR1@255 --open-mode=append"
    job = Job.of(slurm, folder, options, "exec paropt run bash polite.sh")
    assert job.end() == ("COMPLETED", 1), job.log()
    assert "SIGTERM" not in job.log()


@pytest.mark.parametrize(("rest", "state"), [("", "FAILED"), ("echo next line", "CANCELLED")])
def test_an_unfinished_job_that_may_not_start_again_is_not_completed(slurm, folder, rest, state):
    (folder / "polite.sh").write_text(POLITE)
    line = "paropt run --signal-before=280 -- bash polite.sh"
    job = Job.of(slurm, folder, "--no-requeue --time=5", line, rest)
    assert job.end() == (state, 0)
    assert "next line" not in job.log()


@pytest.mark.parametrize("framework", ["lightning", "transformers"])
def test_a_framework_that_stops_with_status_0_is_requeued(slurm, folder, framework):
    pytest.importorskip("torch")
    if find_spec(framework) is None:
        pytest.skip(f"{framework} is not installed")
    line = f"exec paropt run python {Path(__file__).with_name('endless_training.py')} {framework}"
    job = Job.of(slurm, folder, "--ntasks-per-node=1 --open-mode=append", line)
    job.has_started()
    slurm.run("scancel", "--batch", "--signal=USR1", job.number)
    job.shows("status 0 after a signal")
    _until(lambda: slurm.job(job.number)["Restarts"] == "1", "the requeue", 30, job.log)


def test_mpiexec_may_be_the_program(slurm, folder):
    (folder / "run.toml").write_text(SHORT)
    line = "exec paropt run --no-srun -- mpiexec -n 2 paropt train run.toml"
    job = Job.of(slurm, folder, "-N2", line)
    assert job.end() == ("COMPLETED", 0), job.log()
    assert json.loads((folder / "runs/run/summary.json").read_text())["ranks"] == 2


def test_a_program_that_always_finishes_after_the_signal_completes(slurm, folder):
    program = "python -c 'import signal, time; signal.signal(15, print); time.sleep(48)'"
    line = f"exec paropt run --signal-before=16 -- {program}"
    job = Job.of(slurm, folder, "--time=1 --open-mode=append", line)
    assert job.end() == ("COMPLETED", 2), job.log()


def test_a_job_removes_its_own_shared_memory_and_no_other(slurm, folder, mpi):
    if mpi != "pmi2":
        pytest.skip("expected: Open MPI does not name shared memory after the job")
    (folder / "crash.py").write_text(CRASHING)
    line = "exec paropt run python crash.py"
    other = Job.of(slurm, folder, "-N1 -n2 --no-requeue --output=other", line)
    assert other.end() == ("FAILED", 0)
    (foreign,) = {*map(Path, (folder / "segments").read_text().split())}
    try:
        job = Job.of(slurm, folder, "-N1 -n2 --open-mode=append", line)
        assert job.end() == ("COMPLETED", 1), job.log()
        (own,) = {*map(Path, (folder / "segments").read_text().split())} - {foreign}
        assert (own.exists(), foreign.exists()) == (False, True)
    finally:
        foreign.unlink(missing_ok=True)
    last_start = job.log().rpartition(" runs on ")[2]
    assert "sum 2" in last_start
    assert "error" not in last_start


def test_a_token_is_in_no_command_line_and_the_standby_ends_with_the_command(slurm, folder):
    (folder / "wait.sh").write_text("touch started; until [ -e go ]; do sleep 0.2; done")
    lines = "export SLURM_SECRET=made-up-$SLURM_JOB_ID", "paropt run bash wait.sh", "echo next"
    job = Job.of(slurm, folder, "-N2-3 --no-kill --open-mode=append", *lines, "sleep 100")
    job.has_started()
    commands = slurm.run("ps", "-ww", "-u", slurm.user.pw_name, "-o", "args").stdout
    assert "supervisor standby" in commands
    assert f"made-up-{job.number}" not in commands
    (folder / "go").touch()
    job.shows("next")
    steps = "scontrol", "--all", "show", "step", job.number
    _until(lambda: "paropt-standby" not in slurm.run(*steps).stdout, "the standby's end")
    assert not COMPLAINT.search(job.log())


def test_a_node_that_dies_unnoticed_is_no_success(slurm, folder):
    """The other ranks of a program without MPI end with 0."""
    program = "touch started-$SLURMD_NODENAME; until [ -e go ]; do sleep 0.2; done"
    job = Job.of(slurm, folder, "-w n1,n2 --open-mode=append", f"exec paropt run sh -c '{program}'")
    _until((folder / "started-n2").exists, "the program", DEADLINE, job.log)
    slurm.kill_node("n2")
    (folder / "go").touch()
    assert slurm.wait(job.number, "PENDING", "COMPLETED", "FAILED")["JobState"] == "PENDING"


def test_following_ends_with_a_job_that_is_preempted_for_good(slurm, folder):
    slurm.run("sbatch", "-phigh", "-N3", "--exclusive", "--hold", "-Jurgent", "--wrap=true")
    (folder / "run.sh").write_text("scontrol release jobname=urgent; sleep 100")
    options = "--partition=spare", "--mpi=none", "--follow"
    done = slurm.run("paropt", "submit", *options, "--", "bash", "run.sh")
    assert "ended as PREEMPTED" in done.stderr, done.stdout


def test_hyperthreads_are_named_and_can_be_avoided(monkeypatch):
    with Cluster(2, hyperthreads=True) as slurm:
        folder = slurm.user_folder()
        monkeypatch.chdir(folder)
        line = "exec paropt run --ntasks-per-node=2 -- printenv OMP_NUM_THREADS"
        for size in ("-N2 --ntasks-per-node=2", "-N1-2 --no-kill --mincpus=4"):
            for hint, cpus in (("", "8"), ("--hint=nomultithread", "16")):
                options = f"{size} -c2 {hint} --output=job.out"
                job = Job.of(slurm, folder, options, line, OMP_NUM_THREADS="")  # not make's
                assert job.end() == ("COMPLETED", 0), job.log()
                assert slurm.job(job.number)["NumCPUs"] == cpus, (size, hint)
                assert job.log().count("\n2") == 4
                assert ("share cores" in job.log()) == (not hint)


@pytest.mark.parametrize(
    ("name", "text", "ranks"),
    [("train", SHORT, 2), ("gpu", SHORT, 4), ("gossip", SHORT, 4), ("islands", SEARCH, 4)],
    ids=["train", "gpu", "gossip", "islands"],
)
def test_a_file_runs_a_configuration(slurm, folder, name, text, ranks):
    (folder / "my run.toml").write_text(text)
    settings = ["--set", "run.seed=5"] + ["--set", "train.device=cpu"] * (
        name == "gpu"
    )  # fake GPUs
    # Two ranks of two threads on a node would be refused, if this machine has only two cores.
    options = ["--cpus-per-task=1"] * (name == "gpu")
    job = Job(slurm, folder, *options, ROOT / f"slurm/{name}.sbatch", "my run.toml", *settings)
    assert job.end() == ("COMPLETED", 0), job.log()
    assert json.loads((folder / "runs/my run/summary.json").read_text())["ranks"] == ranks
    settings = (folder / "runs/my run/config.toml").read_text()
    assert "seed = 5" in settings
    assert ('name = "gossip"' in settings) == (name == "gossip")
    hint = "paropt: warning: gossip treats each of 4 ranks as a node"
    assert job.log().count(hint) == (name == "gossip")
    assert not COMPLAINT.search(job.log().replace(hint, ""))


def test_nodes_gossip_with_the_options_that_the_file_suggests(slurm, folder):
    (folder / "run.toml").write_text(SHORT)
    template = ROOT / "slurm/gossip.sbatch"
    options = " ".join(re.findall(r"^#   (--set .*)", template.read_text(), re.MULTILINE))
    job = Job(slurm, folder, template, "run.toml", *options.split())
    assert job.end() == ("COMPLETED", 0), job.log()
    assert "hierarchical = true" in (folder / "runs/run/config.toml").read_text()
    assert not COMPLAINT.search(job.log()), job.log()


def test_the_file_for_pytorch(slurm, folder):
    pytest.importorskip("torch")
    (folder / "train.py").write_text(TORCH)
    job = Job(slurm, folder, ROOT / "slurm/pytorch.sbatch", "train.py", "--lr", "a b")
    assert job.end() == ("COMPLETED", 0), job.log()
    assert "3 ranks with ['--lr', 'a b']" in job.log()
    assert not COMPLAINT.search(job.log())


def test_the_file_for_tunings(slurm, folder):
    (folder / "base.toml").write_text(SHORT)
    (folder / "tune.toml").write_text(TUNING)
    job = Job(slurm, folder, ROOT / "slurm/tune.sbatch", "tune.toml")
    for part in range(3):
        assert job.end(f"_{part}") == ("COMPLETED", 0), job.log()
        rows = (folder / f"runs/tune/evaluations-{part}.csv").read_text().splitlines()[1:]
        assert [row.partition(",")[0] for row in rows] == [str(part)]


@pytest.mark.parametrize(("options", "ranks"), [([], 4), (["--ntasks=2"], 2)])
def test_the_file_for_the_microbenchmarks(slurm, folder, options, ranks):
    job = Job(slurm, folder, *options, ROOT / "slurm/bench.sbatch", "--seconds=2", "--dir=out")
    assert job.end() == ("COMPLETED", 0), job.log()
    assert json.loads((folder / "out/bench.json").read_text())["provenance"]["ranks"] == ranks


@pytest.mark.parametrize(
    "script", sorted((ROOT / "tests/fixture/slurm/released").iterdir()), ids=lambda path: path.stem
)
def test_the_script_of_a_release_still_runs(slurm, folder, mpi, for_plain_srun, script):
    text = script.read_text().replace("/home/ada", str(folder)).replace("=pmi2", f"={mpi}")
    (folder / "job.sbatch").write_text(text.replace("/opt/venv/bin/python", sys.executable))
    (folder / "run.toml").write_text(SHORT)
    slurm.run("mkdir", "-p", "runs/run")
    job = Job(slurm, folder, "job.sbatch", **for_plain_srun)  # these scripts lack `paropt run`
    assert job.end() == ("COMPLETED", 0), job.log()
    assert json.loads((folder / "runs/run/summary.json").read_text())["ranks"] >= 2


def test_two_elements_of_the_file_for_pytorch_in_one_folder_do_not_both_save(slurm, folder):
    pytest.importorskip("torch")
    (folder / "train.py").write_text(OVERLAPPING)
    files = ROOT / "slurm/pytorch.sbatch", "train.py"
    job = Job(slurm, folder, "--array=0-1", "--nodes=2", "--output=%A_%a.out", *files)
    ends = sorted(job.end(element) for element in ("_0", "_1"))
    assert [state for state, _ in ends] == ["COMPLETED", "FAILED"], job.log()
    assert re.search(r"saved is in use by Slurm job|another job has saved", job.log()), job.log()
    assert len([*folder.glob("saved/torch-step-*")]) == 2
    reader = Job(slurm, folder, "--nodes=2", *files)
    assert reader.end() == ("COMPLETED", 0), reader.log()
    assert "has loaded step 40 and weight 40" in reader.log()


def test_an_element_of_the_file_for_tunings_is_submitted_again(slurm, folder):
    (folder / "base.toml").write_text(SHORT)
    (folder / "tune.toml").write_text(TUNING)
    template = ROOT / "slurm/tune.sbatch"
    first = Job(slurm, folder, "--hold", template, "tune.toml")
    slurm.run("scontrol", "release", f"{first.number}_2")
    assert first.end("_2") == ("COMPLETED", 0), first.log()
    slurm.run("scancel", first.number)
    for part in 0, 1:
        again = Job(slurm, folder, f"--array={part}", template, "tune.toml")
        assert again.end(f"_{part}") == ("COMPLETED", 0), again.log()
        rows = (folder / f"runs/tune/evaluations-{part}.csv").read_text().splitlines()[1:]
        assert [row.partition(",")[0] for row in rows] == [str(part)]
