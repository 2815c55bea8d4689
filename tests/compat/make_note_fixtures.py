"""Let a release write its small files: a job's notes, a running point, and pickles of `accel`.

    python -m paropt_hpc.accel tests/compat/make_note_fixtures.py tests/fixture/releases/COMMIT

They go into ``notes.tar.xz``, which test_notes.py opens.
"""

import pickle
import runpy
import shutil
import sys
import tarfile
import tempfile
from contextlib import chdir
from pathlib import Path

from mpi4py import MPI

from paropt_hpc.accel import Intracomm
from paropt_hpc.cluster.supervisor.decisions import ZeroExit
from paropt_hpc.cluster.supervisor.restart_state import RestartState
from paropt_hpc.metaheuristics.history.running_points import NotedCalls

HERE = Path(__file__).resolve()


def write_job_notes():
    notes = RestartState(Path("job.json"))
    notes.status = 3
    notes.zero_exits = [ZeroExit(120, 110, 3000, 120)]
    notes.saves = [ZeroExit(240, 235, 3000)]
    notes.too_late = 4
    notes.save()


def write_running_point():
    """Copy the folder as a crash would leave it."""
    (folder := Path("live")).mkdir()
    NotedCalls(lambda *_: shutil.copytree(folder, "crashed"), str, folder, [2, 3])(None, [0.5])
    shutil.rmtree(folder)


def write_pickles():
    objects = {"world": MPI.COMM_WORLD, "rounding": Intracomm(MPI.COMM_SELF, rtol=1e-3)}
    for protocol in 2, 5:
        Path(f"accel-{protocol}.pickle").write_bytes(pickle.dumps(objects, protocol))
    Path("accel-class.pickle").write_bytes(pickle.dumps(Intracomm))


if __name__ == "__main__":
    anonymous = runpy.run_path(str(HERE.with_name("make_fixtures.py")))["anonymous"]
    path = Path(sys.argv[1], "notes.tar.xz").resolve()
    with tempfile.TemporaryDirectory() as own, chdir(own):
        write_job_notes()
        write_running_point()
        write_pickles()
        with tarfile.open(path, "w:xz") as archive:
            archive.add(".", filter=anonymous)
