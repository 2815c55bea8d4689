"""Each option of the command holds in later calls too, on two nodes without an emulated link."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.launching
FAKE = Path(__file__).parents[2] / "fake"
START = """\
import repeated_sums as sums
from mpi4py import MPI, rc
comm = MPI.COMM_WORLD
"""
SITES = f"""{START}\
sums.assert_exact(sums.repeat(comm))
sums.assert_rounded(sums.repeat(comm), 1e-4, 0.3)
sums.assert_exact(sums.repeat(comm))
import helper
"""
HELPER = f"{START}sums.assert_rounded(sums.repeat(comm), 1e-4, 0.3)"


@pytest.fixture
def run(tmp_path):
    """Return a function that runs a line of shell after the command, and returns its errors."""
    launcher = os.environ.get("PAROPT_MPIEXEC", "mpiexec")
    if (
        "HYDRA"
        not in subprocess.run([launcher, "--version"], capture_output=True, text=True).stdout
    ):
        pytest.skip("expected: only MPICH can divide a machine into nodes")

    def accelerated(line, program, **variables):
        (tmp_path / "program.py").write_text(program)
        (tmp_path / "helper.py").write_text(HELPER)
        environ = os.environ | {"MPIR_CVAR_NUM_CLIQUES": "2", "PAROPT_CHECK": "0"} | variables
        environ.pop("PAROPT_LINK", None)
        paths = [*filter(None, [environ.get("PYTHONPATH")]), str(FAKE)]
        environ |= {"PYTHONPATH": os.pathsep.join(paths), "PYTHONSAFEPATH": ""}
        line = f"exec {shlex.quote(sys.executable)} -m paropt_hpc.accel {line}"
        command = [launcher, "-n", "2", "sh", "-c", line]
        done = subprocess.run(
            command,
            cwd=tmp_path,
            env=environ,
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stderr

    return accelerated


def rows(text):
    """Return calls, sent bytes and route of the profile's rows for the sums that were taken."""
    return sorted(re.findall(r"repeated_sums.py:\d+ +524.3 kB +(\d+) .* (\S+ [kM]B) +(.+)", text))


def test_rc_and_the_least_count(run):
    program = f"""{START}
assert (rc.threads, rc.irecv_bufsz) == (False, 77)
sums.assert_exact(calls := sums.repeat(comm, 1000))
sums.assert_later_ones_take_the_shortcut(calls)
sums.assert_left_to_the_library(sums.repeat(comm, 999))
"""
    line = "--rc threads=False -rc irecv_bufsz=77 --rtol 0 program.py"
    assert "paropt:" not in run(line, program, PAROPT_ACCEL_MIN_COUNT="1000")


def test_rtol(run):
    said = run("--rtol 1e-4 -m program", HELPER)
    assert said.count("paropt:") == said.count("(65,536 float64) with rtol=0.0001") == 2


def test_only(run):
    said = run("--rtol 1e-4 --only program.py:5 --only helper.py -c 'import program'", SITES)
    assert said.count("paropt:") == said.count("rounding the sum at") == 2


def test_profile(run):
    program = f"{START}assert not any(call.error for call in sums.repeat(comm))"
    said = run("--profile - < program.py", program)
    assert rows(said) == [("3", "1.6 MB", "exact"), ("6", "3.1 MB", "exact")]
    assert "one node" not in said


def test_profile_with_rtol(run):
    program = f"{START}assert all(1e-6 < call.error <= 1e-4 for call in sums.repeat(comm))"
    found = rows(run("--profile --rtol 1e-4 program.py", program))
    assert [(calls, route) for calls, _, route in found] == [("3", "rounded"), ("6", "rounded")]
    for calls, sent, _ in found:
        assert 0.2 < float(sent.removesuffix(" kB")) / (int(calls) * 524.3) < 0.3
