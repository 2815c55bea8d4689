"""A program under ``python -m mpi4py`` records its status, and otherwise runs as before."""

import os
import subprocess
import sys

import pytest

from paropt_hpc.cluster.supervisor.exit_records import ExitRecords
from paropt_hpc.cluster.supervisor.job_steps import with_recorded_status

SHOW = "import os, sys; print(sys.argv, sys.path, __name__, 'paropt_hpc' in sys.modules)\n"


@pytest.mark.parametrize(
    ("program", "end", "status"),
    [
        ("solver.py", "1 / 0", 1),
        ("-m solver", "sys.exit(3)", 3),
        ("-rc threads=False solver.py", "sys.exit('no input')", 1),
        ("solver.py", "os.fork() or sys.exit(4); os.wait(); sys.exit()", 137),
    ],
)
def test_the_status_of_a_rank_that_slurm_then_kills(tmp_path, program, end, status):
    (tmp_path / "solver.py").write_text(SHOW + end)
    command = sys.executable, "-u", "-m", "mpi4py", *program.split(), "a b", "-m"
    with ExitRecords(tmp_path / "notes", "0-n1") as records:
        environ = os.environ | records.variables | {"PYTHONSAFEPATH": ""}
        plain, recorded = (
            subprocess.run(one, cwd=tmp_path, env=environ, capture_output=True, check=False)
            for one in (command, with_recorded_status(command))
        )
        assert records.status(137) == status
    assert (recorded.returncode, recorded.stdout) == (plain.returncode, plain.stdout)


@pytest.mark.parametrize(
    "line",
    ["PYTHON a.py -m mpi4py", "PYTHON -m mpi4py.futures a.py", "PYTHON -m", "sh -m mpi4py a"],
)
def test_other_commands_are_unchanged(line):
    command = tuple(word.replace("PYTHON", sys.executable) for word in line.split())
    assert with_recorded_status(command) == command
