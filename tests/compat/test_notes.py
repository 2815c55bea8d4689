"""The small files of a release open; see make_note_fixtures.py."""

import subprocess
import sys
from pathlib import Path

import pytest

from paropt_hpc.cluster.supervisor.restart_state import RestartState
from paropt_hpc.metaheuristics.history.running_points import report_running_points

pytestmark = pytest.mark.parametrize("commit", ["21202ba", "ee2937e", "c2667dd", "1de9680"])

UNPICKLE = """
import pickle
from pathlib import Path
from mpi4py import MPI

kind = pickle.loads(Path("accel-class.pickle").read_bytes())
for protocol in 2, 5:
    found = pickle.loads(Path(f"accel-{protocol}.pickle").read_bytes())
    assert found["world"] is MPI.COMM_WORLD
    assert (type(found["rounding"]), found["rounding"]) == (kind, MPI.COMM_SELF)
    assert found["rounding"]._sum_rtol == 1e-3
"""


def test_a_job_that_is_upgraded_between_two_starts_keeps_its_notes(unpack_release, commit):
    unpack_release(commit, "notes")
    notes = RestartState(Path("job.json"))
    assert (notes.status, notes.too_late) == (3, 4)
    assert (notes.zero_exits, notes.saves) == ([(120, 110, 3000, 120)], [(240, 235, 3000, 0)])


def test_the_point_of_a_crash_is_named(unpack_release, commit, caplog):
    unpack_release(commit, "notes")
    report_running_points(Path("crashed"))
    assert "rank 2-3: x = [0.5]" in caplog.text


@pytest.mark.medium
@pytest.mark.needs_mpi
@pytest.mark.parametrize("command", [(), ("-m", "paropt_hpc.accel")], ids=["plain", "accel"])
def test_the_communicators_of_accel_unpickle(unpack_release, commit, command):
    unpack_release(commit, "notes")
    Path("load.py").write_text(UNPICKLE)
    done = subprocess.run([sys.executable, *command, "load.py"], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
