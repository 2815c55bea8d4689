"""A stopped job saves its work, and a job's state and status are those of its program."""

import pytest
from batch_job import Job
from cluster import Cluster, _until
from deadlines import DEADLINE, TEST_DEADLINE

pytestmark = pytest.mark.timeout(TEST_DEADLINE)

# Rank 0 saves for as many seconds as its first argument says; the others run the second.
SAVER = """
import os, signal, sys, time
from pathlib import Path
rank, signals = int(os.environ["SLURM_PROCID"]), []
name = os.environ.get("NAME", "state")
signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
if rank:
    exec(sys.argv[2])
Path(f"{name}-started-{rank}").touch()
while not signals:
    time.sleep(0.1)
if not rank:
    time.sleep(float(sys.argv[1]))
    print("saving", flush=True)
    Path(name).write_text(f"saved after {len(signals)} signal")
sys.exit(75)
"""
LOADER = """
import os, time, torch
from pathlib import Path
from paropt_hpc.torch import Checkpointer
torch.distributed.init_process_group("gloo")
checkpointer = Checkpointer("saved", model=torch.nn.Linear(1, 1))
options = dict(num_workers=1, collate_fn=lambda _: os.getpid(), multiprocessing_context="fork")
for pid in torch.utils.data.DataLoader(range(999), **options):
    time.sleep(0.5)
    checkpointer.step()
    Path("worker").write_text(str(pid))
"""
SAVED = "saved after 1 signal"
LONGER_THAN_KILL_WAIT = 14


@pytest.fixture(autouse=True)
def idle_nodes(slurm):
    yield
    slurm.cancel_all()
    slurm.repair()


def stopped(slurm, folder, options, *lines, files=("state-started-0",), how="--batch -sUSR1"):
    """Stop a job once its program has written these files, and wait for the requeue."""
    (folder / "saver.py").write_text(SAVER)
    once = "((SLURM_RESTART_COUNT)) && exit"
    job = Job.of(slurm, folder, f"{options} --open-mode=append", once, *lines)
    _until(
        lambda: all((folder / name).exists() for name in files), "the program", DEADLINE, job.log
    )
    slurm.run("scancel", *how.split(), job.number)
    _until(lambda: slurm.job(job.number)["Restarts"] == "1", "the requeue", 100, job.log)
    return job


@pytest.mark.parametrize("how", ["--batch -sUSR1", "-sTERM"])
@pytest.mark.parametrize("option", ["", "--no-srun"])
def test_a_program_behind_a_shell_saves(slurm, folder, option, how):
    line = f"exec paropt run {option} -- bash -c 'python saver.py 3 | tee copy; touch next'"
    job = stopped(slurm, folder, "-n1", line, how=how)
    assert (folder / "state").read_text() == SAVED
    assert (folder / "copy").read_text() == "saving\n"
    assert not (folder / "next").exists()
    assert "no progress" not in job.log()
    assert not list(folder.glob(".paropt*"))


def test_a_rank_of_torchrun_saves_beside_the_worker_of_its_loader(slurm, folder):
    (folder / "loader.py").write_text(LOADER)
    line = "exec paropt run -- torchrun --standalone --local-addr 127.0.0.1 loader.py"
    job = stopped(slurm, folder, "-n1", line, files=("worker",))
    assert "stopped at step" in job.log(), job.log()
    assert slurm.run("ps", "-o", "state=", (folder / "worker").read_text()).stdout.strip() in "Z"


def test_a_slurm_that_signals_all_descendants_does_so_alone(monkeypatch):
    with Cluster(1, proctrack="linuxproc") as slurm:
        monkeypatch.chdir(folder := slurm.user_folder())
        job = stopped(slurm, folder, "-n1", "exec paropt run -- bash -c 'python saver.py 3; date'")
        assert (folder / "state").read_text() == SAVED
        assert "no progress" not in job.log()


@pytest.mark.parametrize(
    "other",
    [
        "pass",
        "signal.signal(signal.SIGTERM, signal.SIG_DFL)",
        'Path("state-started-1").touch(); sys.exit(0)',
    ],
    ids=["stops", "dies", "has finished"],
)
def test_a_rank_saves_after_another_has_left(slurm, folder, other):
    line = f"exec paropt run -- python saver.py {LONGER_THAN_KILL_WAIT} '{other}'"
    job = stopped(slurm, folder, "-N2", line, files=("state-started-0", "state-started-1"))
    assert (folder / "state").read_text() == SAVED
    assert "no progress" not in job.log()


def test_a_rank_that_stops_unasked_lets_the_others_save(slurm, folder):
    (folder / "saver.py").write_text(SAVER)
    line = f"exec paropt run -- python saver.py {LONGER_THAN_KILL_WAIT} 'sys.exit(75)'"
    job = Job.of(slurm, folder, "-N2", "((SLURM_RESTART_COUNT)) && exit", line)
    assert job.end() == ("COMPLETED", 1), job.log()
    assert (folder / "state").read_text() == SAVED


def test_a_rank_that_waits_for_one_that_has_left_is_ended(slurm, folder):
    line = "exec paropt run --signal-before=5 -- python saver.py 1000 pass"
    job = stopped(slurm, folder, "-N2", line, files=("state-started-0", "state-started-1"))
    assert "has not ended in 30 s" in job.log()


def test_the_requeue_waits_for_a_program_beside_this_one(slurm, folder):
    run = "paropt run -n1 -N1 --exact -- python saver.py"
    lines = f"NAME=quick {run} 0 &", f"{run} {LONGER_THAN_KILL_WAIT} &", "wait"
    stopped(
        slurm, folder, "-n2", *lines, files=("quick-started-0", "state-started-0"), how="-sTERM"
    )
    assert (folder / "state").read_text() == SAVED


def test_a_cancelled_job_leaves_no_process(slurm, folder):
    program = "bash -c 'trap \"\" TERM; sleep 1000 & echo $! > pid; touch started; wait'"
    job = Job.of(slurm, folder, "-n1", f"exec paropt run -- {program}")
    job.has_started()
    slurm.run("scancel", job.number)
    assert job.end() == ("CANCELLED", 0)
    state = "ps", "-o", "state=", (folder / "pid").read_text().strip()
    _until(lambda: slurm.run(*state).stdout.strip() in ("", "Z"), "the end of the process")


@pytest.mark.parametrize(
    "options",
    [
        "--ntasks-per-node=2 --gpus=4",
        "--ntasks-per-node=2 --gpus-per-task=1 --mem-per-gpu=100",
        "--gpus=4 --ntasks-per-gpu=1",
        "--ntasks-per-node=2 --gres=gpu:2 --cpus-per-gpu=2 --no-kill",
    ],
)
def test_a_stop_is_noticed_however_the_job_asks_for_gpus(slurm, folder, options):
    program = "sh -c 'trap \"exit 0\" TERM; touch rank-$SLURM_PROCID; sleep 100 & wait'"
    job = Job.of(slurm, folder, f"-N2 {options}", f"exec paropt run --max-restarts=0 -- {program}")
    _until(lambda: len([*folder.glob("rank-*")]) == 4, "all ranks", DEADLINE, job.log)
    slurm.run("scancel", "--signal=TERM", job.number)
    assert job.end() == ("FAILED", 0), job.log()
    assert "status 0 after a signal" in job.log(), job.log()
    assert "paropt-signal-monitor has not started" not in job.log()
    assert "not all nodes stand by" not in job.log()


def test_a_requeue_that_ends_its_own_client_is_no_refusal(slurm, folder):
    lingering = '#!/bin/sh\n"$SCONTROL" "$@" || exit\n[ "$1" != requeue ] || sleep 20\n'
    (folder / "scontrol").write_text(lingering)
    (folder / "scontrol").chmod(0o755)
    lines = (
        "trap : TERM; export SCONTROL=$(which scontrol); PATH=$PWD:$PATH",
        "paropt run -- bash -c 'exit $((SLURM_RESTART_COUNT ? 0 : 75))'",
        "date",
    )
    job = Job.of(slurm, folder, "--open-mode=append", *lines)
    assert job.end() == ("COMPLETED", 1), job.log()
    assert "not finished" not in job.log()


@pytest.mark.parametrize(
    ("failure", "others", "status"),
    [("exit 3", "-", 3), ("kill -ABRT $$", "-", 134), ("exit 2", '""', 2)],
)
def test_a_failed_job_has_the_status_of_the_rank_that_failed(
    slurm, folder, failure, others, status
):
    program = f"trap {others} TERM; ((SLURM_PROCID == 1)) && sleep 1 && {failure}; sleep 100"
    job = Job.of(slurm, folder, "-N2 -n4", f"exec paropt run -- bash -c '{program}'")
    assert job.end() == ("FAILED", 0), job.log()
    assert slurm.job(job.number)["ExitCode"] == f"{status}:0"


def test_a_job_has_the_status_with_which_a_rank_aborts(slurm, folder):
    program = (
        'from paropt_hpc.comm import world; c = world(); c.rank and c.abort("no", 5); c.barrier()'
    )
    job = Job.of(slurm, folder, "-N2", f"exec paropt run -- python -c '{program}'")
    assert job.end() == ("FAILED", 0), job.log()
    assert slurm.job(job.number)["ExitCode"] == "5:0", job.log()


def test_a_program_that_saves_nothing_is_named(slurm, folder):
    line = "exec paropt run -- bash -c 'touch started; sleep 100; date'"
    job = stopped(slurm, folder, "-n2", line, files=("started",))
    assert "has saved nothing at this stop" in job.log()
    assert "restart 1 of at most 50" in job.log()


def test_submit_passes_no_number_of_threads_of_its_own(slurm, folder):
    options = "--mpi=none", "--cpus-per-task=3", "--follow"
    submit = "env", "-u", "OMP_NUM_THREADS", "paropt", "submit", *options
    done = slurm.run(*submit, "--", "bash", "-c", "echo $OMP_NUM_THREADS threads")
    assert "\n3 threads" in done.stdout
