"""The command python -m paropt_hpc.accel."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from paropt_hpc.accel.__main__ import parse

pytestmark = pytest.mark.launching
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


@pytest.fixture
def run(tmp_path):
    def python(*words, ranks=2, fails=False, **variables):
        launcher = [os.environ.get("PAROPT_MPIEXEC", "mpiexec"), "-n", str(ranks)]
        done = subprocess.run(
            [*launcher, sys.executable, *words],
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
    assert "one node" in text.splitlines()[-1]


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
