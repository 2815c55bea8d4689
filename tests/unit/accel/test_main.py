"""The command python -m paropt_hpc.accel."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from paropt_hpc.accel.__main__ import parse

pytestmark = pytest.mark.launching
HERE = Path(__file__).parent
ACCEL = "-m", "paropt_hpc.accel"
START = "import numpy as np; from mpi4py import MPI; comm = MPI.COMM_WORLD\n"
OWN_START = """
import copy, pickle, sys
assert not {"numpy", "mpi4py.MPI"} & set(sys.modules)
import mpi4py
mpi4py.rc.initialize = False
from mpi4py import MPI
world = MPI.COMM_WORLD
assert MPI.Init_thread(MPI.THREAD_SINGLE) == MPI.THREAD_SINGLE
assert world.allreduce(1) == 2 and "numpy" not in sys.modules
world.free()
assert world is copy.copy(world) is copy.deepcopy(world) is world.bcast(world)
assert b"paropt" not in pickle.dumps(world)
assert pickle.loads(pickle.dumps(MPI.Intracomm(world))) == world
import numpy as np
for comm in world, world.Dup():
    assert (comm.allreduce(np.ones(10_000)) == 2).all()
MPI.Finalize()
"""
HELPER = f"""{START}
comm = comm.Split()
def is_rounded():
    x = np.random.default_rng(0).normal(size=50_000)
    return bool((comm.allreduce(x) != 2 * x).any())
"""
SOLVER = """from helper import comm, is_rounded
found = [is_rounded(), is_rounded()]
found.append(is_rounded())
if comm.rank:
    found.append(is_rounded())
else:
    found.append(is_rounded(
    ))
    print(*map(int, found))
"""
UNOBSERVED = """
import mpi4py, sys
assert (mpi4py.rc.threads, mpi4py.rc.irecv_bufsz, mpi4py.rc.initialize) == (False, 77, True)
assert type(comm).Bcast is mpi4py.MPI.Comm.Bcast and "torch" not in sys.modules
"""


@pytest.fixture
def run(tmp_path):
    def python(*words, ranks=2, fails=False, **variables):
        launcher = [os.environ.get("PAROPT_MPIEXEC", "mpiexec"), "-n", str(ranks)]
        done = subprocess.run(
            [*(launcher if ranks else []), sys.executable, *words],
            cwd=tmp_path,
            env=os.environ | {"PYTHONSAFEPATH": ""} | variables,
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
        assert bool(done.returncode) == fails, done.stderr
        return done

    return python


@pytest.mark.parametrize("program", ["a.py --rtol 5 -- -h", "-m a --profile", "-c pass -m", "-"])
def test_the_program_keeps_its_arguments(program):
    options, rest = parse(f"--only a.py:3 --rtol=1e-3 --only b.py {program}".split())
    assert (options.rtol, str(options.only), options.profile) == (1e-3, "[a.py:3, b.py]", False)
    assert rest == program.split()


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("--profile", "program is missing"),
        ("-m", "program is missing"),
        ("--rtol a.py", "got 'a.py'"),
        ("--rtol 1 a.py", "got '1'"),
        ("--rtol nan a.py", "got 'nan'"),
        ("--rtol -1e-4 a.py", "got '-1e-4'"),
        ("--only a.py a.py", "add a tolerance"),
        ("--rtol 1e-4 --only a.py:main a.py", "FILE:LINE"),
        ("--prof a.py", "unrecognized"),
    ],
)
def test_refusals(words, error, capsys):
    with pytest.raises(SystemExit, match="2"):
        parse(words.split())
    assert error in capsys.readouterr().err


def test_a_program_that_starts_and_finalizes_mpi_is_profiled(run):
    text = run(*ACCEL, "--profile", "--rtol", "1e-4", "-c", OWN_START).stderr
    assert len(re.findall(r"<string>:16 +80.0 kB +2 .* 160.0 kB +exact\n", text)) == 1
    assert re.search(r"<string>:9 .* library: no plain array\n", text)
    assert "--rtol 0.0001 had no effect" in text
    assert "these sums stay on one node" in text
    assert "only one rank" not in text
    assert "Iprobe" not in text


def test_the_options_apply_only_where_they_should(run, tmp_path):
    (tmp_path / "helper.py").write_text(HELPER)
    (tmp_path / "solver.py").write_text(SOLVER + UNOBSERVED)
    misses = ["solver.py:7", "solver.py:30", "elper.py", "other/helper.py", "helper.py:5"]
    options = [f"--only={location}" for location in ("solver.py:3", *misses)]
    options += ["--rtol", "3e-3", "--rc", "threads=False", "-rc", "irecv_bufsz=77"]
    done = run(*ACCEL, *options, "solver.py", "--profile", PAROPT_LINK="100Gbit")
    assert done.stdout.strip() == "0 0 1 0"
    assert re.findall(r"--only (\S+) never matched", done.stderr) == misses
    assert "with rtol=0.003" in done.stderr
    assert "communication took" not in done.stderr


@pytest.mark.parametrize(
    ("start", "code", "warns"),
    [
        ((), "from mpi4py import MPI", True),
        (("--rc=initialize=False",), "from mpi4py import MPI; MPI.Init(); MPI.Finalize()", True),
        (
            ("--rc=initialize=False",),
            "from mpi4py import MPI; assert not MPI.Is_initialized()",
            False,
        ),
        ((), "assert 'mpi4py.MPI' not in sys.modules", False),
    ],
)
def test_a_task_of_srun_that_is_alone_is_warned_once(run, start, code, warns):
    task = {"JOB_ID": "7", "STEP_ID": "0", "PROCID": "1", "LOCALID": "1", "STEP_NUM_TASKS": "2"}
    variables = {f"SLURM_{name}": value for name, value in task.items()}
    code = f"import sys; {code}; assert 'numpy' not in sys.modules"
    assert run(*ACCEL, *start, "-c", code, ranks=0, **variables).stderr.count("--mpi=") == warns


@pytest.mark.parametrize("options", [[], ["--profile"], ["--rtol=1e-4"]])
@pytest.mark.parametrize("code", ["pass", "from mpi4py import MPI; MPI.Finalize()"])
def test_an_option_says_if_it_saw_one_rank(run, options, code):
    text = run(*ACCEL, *options, "-c", code, ranks=0).stderr
    assert text.count("saw only one rank") == len(options)


def test_the_profile_lists_other_calls_and_changes_none(run):
    text = run(*ACCEL, "--profile", HERE / "observed_program.py").stderr
    assert max(map(len, text.replace("accel/observed_program", "solver").splitlines())) <= 100
    assert re.search("Not seen: Waitall.* from C.* rewrapped", text)


@pytest.mark.parametrize("waits", ["comm.Allreduce(None, x)", "comm.Barrier()", "time.sleep(60)"])
def test_ctrl_c_prints_the_profile_once_wherever_rank_0_waits(run, waits):
    code = f"""{START}
import os, signal, time
assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
signal.signal(signal.SIGINT, signal.default_int_handler)  # a job in the background ignores it
comm.Allreduce(None, x := np.ones(10_000))
first = comm.allgather(os.getpid())[0]
if comm.rank:
    time.sleep(0.1)
    os.kill(first, signal.SIGINT)
    signal.raise_signal(signal.SIGINT)
{waits}
"""
    text = run(*ACCEL, "--profile", "-c", code, fails=True).stderr
    assert text.count("visible communication took") == 1
    assert re.search(r"80.0 kB +1 .* exact", text)


def test_a_job_that_is_killed_has_printed_its_profile_at_growing_intervals(run):
    program = f"""{START}
import os
from paropt_hpc.accel import profile as reporting
comm.Allreduce(None, np.ones(10_000))
for _ in range(4):
    reporting.select.turns.release()
    reporting.select.ended.acquire()
print(*reporting.select.deadlines, flush=True)
os._exit(0)
"""
    code = f"""
import sys, threading
from paropt_hpc.accel import __main__, profile as reporting
class Clock:
    now, deadlines, turns, ended = 0, [], threading.Semaphore(0), threading.Semaphore(0)
    def monotonic(self):
        return self.now
    def select(self, *arguments):
        if self.deadlines:
            self.ended.release()
        self.turns.acquire()
        self.now += int(arguments[-1])
        self.deadlines.append(self.now)
        return [], [], []
reporting.time = reporting.select = Clock()
sys.argv[1:] = "--profile", "-c", {program!r}
__main__.main()
"""
    done = run("-c", code, ranks=0)
    assert done.stdout == "60 120 240 480\n"
    assert done.stderr.count("so far, the visible communication took") == 4


@pytest.mark.torch
def test_tensors_are_summed_as_by_mpi4py(run):
    assert run(*ACCEL, "--profile", HERE / "tensor_program.py").stdout == "equal\n"


@pytest.mark.medium
@pytest.mark.parametrize("program", [["show.py"], ["-m", "show"], ["-c", "import show"]])
def test_a_program_starts_as_under_mpi4py_and_in_the_slurm_template(run, tmp_path, program):
    code = "import sys, mpi4py; print(__name__, sys.argv, sys.path, mpi4py.rc.threads)"
    (tmp_path / "show.py").write_text(code)
    starts = ACCEL, ("-m", "mpi4py"), ("-m", "mpi4py", *ACCEL)
    words = "-rc", "threads=False", *program, "--profile"
    assert len({run(*start, *words, ranks=1).stdout for start in starts}) == 1


@pytest.mark.medium
@pytest.mark.parametrize("start", [(), ACCEL])
def test_only_the_command_replaces_the_world(run, start):
    code = f"from paropt_hpc.accel import Intracomm\n{START}print(type(comm) is Intracomm)"
    assert run(*start, "-c", code, ranks=1).stdout == f"{bool(start)}\n"


@pytest.mark.medium
@pytest.mark.parametrize(
    ("fault", "timeout", "error"),
    [("1 / 0", "", "ZeroDivisionError"), ("comm.recv()", "0.2", "CollectiveTimeout")],
)
def test_a_rank_that_fails_or_stays_away_ends_the_job(run, fault, timeout, error):
    code = f"{START}{fault} if comm.rank else comm.Allreduce(None, np.ones(10_000))"
    assert error in run(*ACCEL, "--profile", "-c", code, fails=True, PAROPT_TIMEOUT=timeout).stderr


@pytest.mark.medium
@pytest.mark.parametrize(
    ("only", "rounded", "unmatched"),
    [
        (["./helper.py"], "1 1 1 1", []),
        (["solver.py:2", "solver.py:7", "elper.py"], "1 1 0 0", ["solver.py:7", "elper.py"]),
        (["solver.py:5", "solver.py:8"], "0 0 0 1", []),
    ],
)
def test_only_rounds_below_a_frame_on_every_rank(run, tmp_path, only, rounded, unmatched):
    (tmp_path / "helper.py").write_text(HELPER)
    (tmp_path / "solver.py").write_text(SOLVER)
    options = [f"--only={location}" for location in only]
    done = run(*ACCEL, "--rtol=1e-4", *options, "solver.py", PAROPT_LINK="100Gbit")
    assert done.stdout.strip() == rounded
    assert re.findall(r"rounding the sum at (\S+)", done.stderr) == ["helper.py:6"]
    assert re.findall(r"--only (\S+) never matched", done.stderr) == unmatched


@pytest.mark.medium
def test_the_example_keeps_its_error_for_a_third_of_the_bytes(run):
    words = "--profile", Path(__file__).parents[3] / "examples" / "deconvolution.py", "20"
    exact, rounded = (
        run(*ACCEL, "--rtol", rtol, *words, PAROPT_LINK="100Gbit") for rtol in ("0", "1e-4")
    )
    assert exact.stdout.split()[:3] == rounded.stdout.split()[:3]
    assert "25.6 MB  exact" in exact.stderr
    assert float(re.search(r"(\S+) MB +rounded", rounded.stderr)[1]) < 25.6 / 3


@pytest.mark.medium
def test_the_embedding_keeps_its_checksum_for_a_twentieth_of_the_bytes(run):
    words = HERE.parents[2] / "examples" / "embedding.py", "10"
    ours = run(*ACCEL, "--profile", *words, PAROPT_LINK="100Gbit", PAROPT_SKIP_ZEROS="1")
    assert ours.stdout.split()[:5] == run("-m", "mpi4py", *words).stdout.split()[:5]
    assert float(re.search(r"(\S+) MB +exact", ours.stderr)[1]) < 51.2 / 20


def test_the_class_and_an_object_are_unpickled_in_a_new_process(run):
    things = "enumerate([type(comm), type(comm)(comm)])"
    dump = f"{START}import pickle\nfor n, one in {things}: pickle.dump(one, open(str(n), 'wb'))"
    run(*ACCEL, "--profile", "-c", dump, ranks=0)
    for name, start in ("0", ()), ("1", ACCEL):
        load = f"import pickle; print(pickle.load(open('{name}', 'rb'))._sum_rtol)"
        assert run(*start, "-c", load, ranks=0).stdout == "0.0\n"
