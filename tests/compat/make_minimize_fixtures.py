"""Let a release stop a call of `minimize` with a constraint, by a group of ranks.

    mpiexec -n 2 python tests/compat/make_minimize_fixtures.py tests/fixture/releases/COMMIT

``minimize.tar.xz`` has the folders ``stopped`` and ``finished``, and the result. With
``check``, the script resumes both in the working folder.
"""

import itertools
import json
import runpy
import signal
import sys
import tarfile
import tempfile
from contextlib import chdir, suppress
from pathlib import Path

import numpy as np
from mpi4py import MPI
from scipy.optimize import NonlinearConstraint

from paropt_hpc import minimize
from paropt_hpc.errors import StoppedError

HERE = Path(__file__).resolve()
WORLD = MPI.COMM_WORLD


def search(stop=None, **options):
    """Return the result, and the number of calls."""
    calls = itertools.count()

    def misfit(x):
        if next(calls) == stop:
            signal.raise_signal(signal.SIGTERM)
        return WORLD.allreduce((x[WORLD.rank] - 0.3) ** 2)

    limit = NonlinearConstraint(lambda x: x, -0.8, 0.9)
    options |= {"constraints": limit, "evaluations": 120, "polish": False, "seed": 1}
    found = minimize(misfit, 2 * [(-1, 1)], group=WORLD, **options)
    return [*found.x, found.fun, found.nfev], next(calls)


def write(path):
    anonymous = runpy.run_path(str(HERE.with_name("make_fixtures.py")))["anonymous"]
    with tempfile.TemporaryDirectory() as own, chdir(WORLD.bcast(own)):
        whole = search(folder="finished")
        with suppress(StoppedError):
            search(50, folder="stopped")
        if WORLD.rank == 0:
            Path("result.json").write_text(json.dumps(whole))
            for lock in Path().glob("*/.lock"):  # it names the host
                lock.unlink()
            with tarfile.open(path, "w:xz") as archive:
                archive.add(".", filter=anonymous)


def check():
    assert Path("finished", "minimize.json").exists()
    expected, all_calls = json.loads(Path("result.json").read_text())
    found, calls = search(folder="stopped", resume=True)
    np.testing.assert_allclose(found, expected, rtol=1e-6)
    assert 0 < calls < all_calls
    assert search(folder="finished", resume=True) == (expected, 3)  # the check of stored points


if __name__ == "__main__":
    if sys.argv[1] == "check":
        check()
    else:
        write(Path(sys.argv[1], "minimize.tar.xz").resolve())
