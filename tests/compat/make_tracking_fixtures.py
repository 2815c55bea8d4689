"""Let a release write states of tracked gossip, and a search with further outputs.

    mpiexec -n 3 python tests/compat/make_tracking_fixtures.py tests/fixture/releases/COMMIT

``tracking.tar.xz`` has a folder of `Checkpointer` for each case, and in ``NAME.npy`` where the
release has ended. With ``check``, the script continues them in the working folder.
"""

import runpy
import sys
import tarfile
import tempfile
from contextlib import chdir, closing
from pathlib import Path

import numpy as np
from mpi4py import MPI

from paropt_hpc import Averager, Checkpointer, minimize
from paropt_hpc.comm import Communicator

HERE = Path(__file__).resolve()
WORLD = MPI.COMM_WORLD
STEPS, ENTRIES = 50, 4608
# The step that is saved, the ranks of a node, and whether the messages overlap.
CASES = {
    "exact-steps": (2, 1, False),
    "tracked": (20, 1, False),
    "overlap": (40, 1, True),
    "by-nodes": (20, 2, False),
}


def train(name):
    """Return the first step and the result."""
    saved, node_size, overlap = CASES[name]
    with Communicator(WORLD, node_size=node_size) as comm:
        gossip = Averager(comm, method="gossip", overlap=overlap)
        with closing(Checkpointer(name, gossip)) as checkpointer:
            w = checkpointer.restore(np.zeros(ENTRIES, "f4"))
            for step in range(first := checkpointer.steps, STEPS):
                noise = np.random.default_rng([step, comm.rank]).standard_normal(37)
                gradient = w - np.resize(np.float32(1 + noise), ENTRIES)  # periodic, so it is small
                w = gossip(w - gossip.gradients(gradient, at=w) / 32)
                checkpointer.step(w)
                if checkpointer.steps == saved:
                    checkpointer.save()
        assert (reason := gossip.report().reason) == "this gossip has 4 bits", reason  # no fallback
        return first, gossip.finish(w)


def search(evaluations):
    def f(x):
        return {"value": x @ x, "mass": 2 * x[0], "log": f"at {x[1]}"}

    return minimize(f, 2 * [(-1, 1)], None, evaluations, "random", folder="search", resume=True)


def write(path):
    anonymous = runpy.run_path(str(HERE.with_name("make_fixtures.py")))["anonymous"]
    with tempfile.TemporaryDirectory() as own, chdir(WORLD.bcast(own)):
        results = {name: train(name)[1] for name in CASES} | {"search": search(20).x}
        WORLD.Barrier()
        if WORLD.rank == 0:
            for name, result in results.items():
                np.save(name, result)
                Path(name, ".lock").unlink(missing_ok=True)  # it names the host
            with tarfile.open(path, "w:xz") as archive:
                archive.add(".", filter=anonymous)


def check():
    for name, (saved, _, _) in CASES.items():
        first, result = train(name)
        assert first == saved, name
        np.testing.assert_array_equal(result, np.load(f"{name}.npy"), name)
    found = search(20)
    np.testing.assert_array_equal(found.x, np.load("search.npy"))
    assert found.extras == {"mass": 2 * found.x[0], "log": f"at {found.x[1]}"}
    search(24)
    assert "extra." not in Path("search/evaluations.csv").read_text()


if __name__ == "__main__":
    # A checkpoint records its script and the arguments, and another command gets a warning.
    action, sys.argv, __file__ = sys.argv[1], ["loop.py"], None
    check() if action == "check" else write(Path(action, "tracking.tar.xz").resolve())
