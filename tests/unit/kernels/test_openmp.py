"""Our use of OpenMP leaves a program its cores, its forks, and how its threads wait."""

import os
import re
import subprocess
import sys

import pytest

pytestmark = pytest.mark.sanitized

PRELUDE = """
import ctypes, os, signal, numpy as np
from concurrent.futures import ThreadPoolExecutor
from paropt_hpc.kernels import topk

given = os.sched_getaffinity(0)

def kernel():
    assert topk.select(np.arange(3e6), 1).indices == [2999999]

def cores_of_new_team():
    before = {*os.listdir("/proc/self/task")}
    kernel()
    return [os.sched_getaffinity(int(one)) for one in {*os.listdir("/proc/self/task")} - before]

def in_thread(call):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(call).result()
"""
PINNED = {"OMP_PROC_BIND": "spread", "OMP_PLACES": "threads"}
CORES = len(os.sched_getaffinity(0))
needs_two_cores = pytest.mark.skipif(
    CORES < 2, reason="expected: a rank does not have a core for every thread here"
)


def run(program, **variables):
    kept = {
        name: one for name, one in os.environ.items() if not re.search("OMP_|BLAS_THREAD_", name)
    }
    done = subprocess.run(
        [sys.executable, "-c", PRELUDE + program],
        env=kept | {"OMP_NUM_THREADS": "2"} | variables,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stderr


def test_a_child_of_any_thread_runs_its_own_loop_and_a_kernel():
    run("""
def fork():
    kernel()
    if pid := os.fork():
        assert os.waitpid(pid, 0)[1] == 0
        return
    signal.alarm(20)
    from paropt_hpc import _native
    members = []
    body = ctypes.CFUNCTYPE(None, ctypes.c_void_p)(members.append)
    ctypes.CDLL(_native.__file__).GOMP_parallel(body, None, 2, 0)
    kernel()
    os._exit(len(members) != 2)

fork(), fork(), in_thread(fork)
""")


@needs_two_cores
@pytest.mark.parametrize(
    "calls",
    [
        "check(), in_thread(check)",
        pytest.param("in_thread(check), check()", marks=pytest.mark.medium),
    ],
)
def test_only_the_workers_are_pinned(calls):
    program = """
def check():
    assert [*map(len, cores_of_new_team())] == [1]
    assert os.sched_getaffinity(0) == given
"""
    run(program + calls, **PINNED)


@needs_two_cores
@pytest.mark.medium
def test_the_team_leaves_the_core_to_which_another_runtime_has_pinned():
    program = """
import sklearn
own = os.sched_getaffinity(0)
assert own not in cores_of_new_team() and os.sched_getaffinity(0) == own
"""
    run(program, **PINNED)


@needs_two_cores
@pytest.mark.medium
def test_the_team_keeps_to_the_cores_that_the_program_has_chosen():
    run(
        "os.sched_setaffinity(0, own := {min(given)}); assert cores_of_new_team() == [own]",
        **PINNED,
    )


@needs_two_cores
@pytest.mark.medium
@pytest.mark.parametrize(
    "call",
    [
        "from paropt_hpc.train.data.files import require; require('sklearn', '', '')",
        pytest.param(
            "from paropt_hpc import metaheuristics as m\n"
            "m.GaussianProcess(m.Space({'x': m.Real(0, 1)})).suggest(0); import torch",
            marks=pytest.mark.torch,
        ),
    ],
    ids=["sklearn", "torch"],
)
def test_a_library_that_we_import_does_not_pin(call):
    run(f"{call}\nassert os.sched_getaffinity(0) == given", **PINNED)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("ranks", "variables", "sleeps"),
    [
        (1, {}, False),
        (9999, {}, True),
        (9999, {"OMP_WAIT_POLICY": "active"}, False),
        (CORES, {"OMP_NUM_THREADS": "1"}, False),
        pytest.param(os.cpu_count(), {}, True, marks=needs_two_cores),
    ],
)
def test_waiting_threads_sleep_only_if_ranks_share_cores(ranks, variables, sleeps):
    program = "before = dict(os.environ); kernel(); assert os.environ == before"
    shown = run(program, OMP_DISPLAY_ENV="verbose", MPI_LOCALNRANKS=str(ranks), **variables)
    assert (re.findall(r"GOMP_SPINCOUNT = '(\d+)'", shown)[-1] == "0") == sleeps


@needs_two_cores
@pytest.mark.parametrize(
    "timeout", [{}, pytest.param({"OPENBLAS_THREAD_TIMEOUT": "18"}, marks=pytest.mark.medium)]
)
def test_short_loops_keep_to_one_thread_while_another_holds_the_cores(timeout):
    program = f"""
import hashlib, threading, time
from paropt_hpc.kernels import backend

os.sched_setaffinity(0, sorted(given)[:2])
native = backend.native_module()

def crowded_loops():
    time.sleep(0.03)  # until the last look has expired
    before = native.crowded_loops()
    kernel()
    return native.crowded_loops() - before

while any(crowded_loops() for _ in range(3)):  # BLAS spins after its start too
    pass
rival = threading.Thread(target=hashlib.pbkdf2_hmac, args=("sha1", b"", b"", 1 << 30), daemon=True)
rival.start()
assert any(crowded_loops() for _ in range(3)) == {not timeout}
os._exit(0)
"""
    run(program, OPENBLAS_NUM_THREADS="2", **timeout)


@pytest.mark.medium
def test_a_team_has_the_share_of_its_rank():
    program = """
del os.environ["OMP_NUM_THREADS"]
assert cores_of_new_team() == [] and "OMP_NUM_THREADS" not in os.environ
"""
    run(program, MPI_LOCALNRANKS="9999")
