"""Worker processes keep their cores, outlast a signal to the group, and end with their parent."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from suite_grids import mostly_slow

pytestmark = pytest.mark.medium

START = """
import os, signal, sys, time
from paropt_hpc import minimize
from paropt_hpc.comm import SerialCommunicator
def search(f, **keys):
    return minimize(f, [(-1, 1)], None, 40, workers=2, comm=SerialCommunicator(), **keys)
"""
NUMBA = """
import numba
@numba.njit(parallel=True)
def f(x):
    total = 0.0
    for i in numba.prange(100):
        total += (x - i) ** 2
    return total
signal.signal(signal.SIGTERM, lambda *_: None)
f(0.0)
search(lambda x: f(x[0]), folder="run")
"""
POOL = """
from mpi4py import MPI, futures
def f(x, goal):
    return (x[0] - goal) ** 2
def fit(goal, **keys):
    return round(minimize(f, [(0, 9)], None, 100, args=(goal,), **keys).x[0])
if __name__ == "__main__":
    with futures.{}() as pool:
        if pool is not None:
            print(fit(2, workers=pool.map, comm={}), *pool.map(fit, [3, 4]))
"""
LOADER = """
import os, signal, time, torch
from paropt_hpc.torch import Checkpointer
def slowly(batch):
    time.sleep(0.1)
    return torch.stack(batch)
def start():
    options = dict(num_workers=1, collate_fn=slowly, multiprocessing_context={!r})
    return iter(torch.utils.data.DataLoader(torch.zeros(999, 1), **options))
if __name__ == "__main__":
    torch.distributed.init_process_group("gloo", "file://" + os.path.abspath("store"), None, 1, 0)
    early = start() if {} else None
    checkpointer = Checkpointer("saved", model=torch.nn.Linear(1, 1))
    for step, _ in enumerate(batches := early or start()):
        if step == 2:
            os.killpg(0, signal.SIGTERM)  # as torchrun does
            for _ in range(5):  # more than the worker has prefetched
                next(batches)
        checkpointer.step()
"""
EARLIER_SERVER = """
import multiprocessing, os, signal, sys
def work(pipe):
    pipe.send("ready")
    sys.exit(pipe.recv())
def start():
    ours, theirs = multiprocessing.Pipe()
    worker = multiprocessing.get_context("forkserver").Process(target=work, args=[theirs])
    worker.daemon = True
    worker.start()
    ours.recv()
    return lambda status: ours.send(status) or worker.join() or worker.exitcode
if __name__ == "__main__":
    from paropt_hpc.runs.worker_processes import WORKERS
    end_early = start()
    signal.signal(signal.SIGTERM, lambda *_: None)
    with WORKERS.shielding():
        end_late = start()
        first = end_early(3)
        os.killpg(0, signal.SIGTERM)
        print(first, end_late(4))
"""


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(script, python=(sys.executable,), **environ):
    """Run a script in its own session, until no process holds its output any more."""
    Path("script.py").write_text(script)
    return subprocess.run(
        [*python, "script.py"], env=os.environ | environ, start_new_session=True,
        capture_output=True, text=True, timeout=100, check=False,
    )  # fmt: skip


def test_a_parallel_numba_function_gives_no_false_optimum():
    done = run(START + NUMBA, NUMBA_THREADING_LAYER="omp", NUMBA_NUM_THREADS="2")
    assert "EvaluationError: a worker process has died" in done.stderr


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_a_call_without_a_folder_ends_at_once_with_all_its_processes(number):
    line = f'line = f"kill -{number} {{os.getpid()}}; sleep 120"\n'
    assert run(START + line + "search(lambda x: os.system(line))").returncode == -number


@pytest.mark.parametrize("method", ["auto", "random"])
@pytest.mark.parametrize("targets", ["[-os.getppid()]", "[os.getppid(), os.getpid()]"])
def test_a_call_with_a_folder_saves_whoever_else_is_signalled(targets, method):
    f = f"lambda x: len([os.kill(pid, signal.SIGTERM) for pid in {targets}])"
    done = run(START + f"search({f}, folder='run', method={method!r})")
    assert "StoppedError: stopped by SIGTERM" in done.stderr
    assert "saved in" in done.stderr


@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="expected: needs two cores")
@pytest.mark.parametrize("first", ["", "import ctypes; ctypes.CDLL('libgomp.so.1')"])
def test_workers_have_all_cores_although_openmp_binds(first):
    script = first + START + "print(search(lambda x: len(os.sched_getaffinity(0))).fun)"
    assert float(run(script, OMP_PROC_BIND="close").stdout) == len(os.sched_getaffinity(0))


@pytest.mark.parametrize(
    ("module", "pool", "comm", "expected"),
    [
        ("mpi4py.futures", "MPIPoolExecutor", None, "2 3 4"),
        ("mpi4py", "MPICommExecutor", None, "2 3 4"),
        ("mpi4py.futures", "MPIPoolExecutor", "MPI.COMM_WORLD", "pass comm=MPI.COMM_SELF"),
    ],
)
def test_a_pool_of_ranks_does_not_hang(module, pool, comm, expected):
    python = os.environ.get("PAROPT_MPIEXEC", "mpiexec"), "-n", "2", sys.executable, "-m", module
    done = run(START + POOL.format(pool, comm), python, PAROPT_TIMEOUT="2")
    assert expected in done.stdout + done.stderr


@pytest.mark.torch
@pytest.mark.parametrize(
    ("method", "early"),
    mostly_slow(
        [(None, False), ("fork", False), ("fork", True), ("spawn", False), ("forkserver", False)],
        but=[0, 1],
    ),
)
def test_a_checkpointer_saves_beside_the_workers_of_a_loader(method, early):
    done = run(LOADER.format(method, early))
    assert (done.returncode, "stopped at step 3" in done.stderr) == (75, True), done.stderr


def test_a_worker_is_shielded_although_a_fork_server_has_run_before():
    done = run(EARLIER_SERVER)
    assert (done.returncode, done.stdout, done.stderr) == (0, "3 4\n", "")


def test_a_new_worker_of_a_fork_server_can_be_terminated():
    done = run("""
import multiprocessing, time
from paropt_hpc import Checkpointer
if __name__ == "__main__":
    checkpointer = Checkpointer("saved")
    checkpointer.step(checkpointer.restore(0))
    context = multiprocessing.get_context("forkserver")
    for _ in range(12):
        (worker := context.Process(target=time.sleep, args=(20,))).start()
        worker.terminate()
        worker.join()
        assert worker.exitcode == -15
""")
    assert (done.returncode, done.stderr) == (0, "")


def run_at_a_terminal(script):
    """Run a script in the foreground of a new terminal, whose keyboard is `keys`."""
    return run(START + "keys, tty = os.openpty()\nos.dup2(os.open(os.ttyname(tty), os.O_RDWR), 0)\n"
               "signal.alarm(60)\n" + script)  # fmt: skip


def test_workers_and_the_user_s_pool_may_use_the_terminal():
    done = run_at_a_terminal("""
import multiprocessing
with multiprocessing.get_context("fork").Pool(1) as pool:
    print(search(lambda x: os.system("stty sane")).fun, pool.apply(os.system, ["stty sane"]))
""")
    assert done.stdout == "0.0 0\n"


def test_ctrl_c_at_a_terminal_saves():
    done = run_at_a_terminal("""
signal.signal(signal.SIGINT, signal.default_int_handler)
def f(x):
    os.mkdir("once")
    os.write(keys, b"\\3")
    time.sleep(0.5)
    return 1
search(f, folder="run")
""")
    assert "saved in" in done.stderr


def test_workers_at_a_terminal_end_with_their_parent():
    script = "signal.signal(signal.SIGHUP, signal.SIG_IGN)\nparent = os.getpid()\n"
    done = run_at_a_terminal(script + "search(lambda x: os.kill(parent, signal.SIGKILL))")
    assert done.returncode == -signal.SIGKILL


def test_a_search_leaves_no_process_and_no_group_behind():
    script = """
import multiprocessing
with multiprocessing.get_context("fork").Pool(1) as pool:
    search(sum)
    print(pool.apply(os.getpgrp) == os.getpgrp())
os.waitpid(-1, os.WNOHANG)
"""
    done = run(START + script)
    assert (done.stdout, "ChildProcessError" in done.stderr) == ("True\n", True)


def test_sigterm_without_a_folder_can_be_caught_at_once():
    script = """
from paropt_hpc.errors import StoppedError
for method in "auto", "random":
    try:
        minimize(lambda x: signal.raise_signal(15) or time.sleep(120), [(0, 1)], method=method)
    except StoppedError as error:
        print(error.signal)
"""
    done = run(START + script)
    assert (done.returncode, done.stdout) == (0, "15\n15\n")
