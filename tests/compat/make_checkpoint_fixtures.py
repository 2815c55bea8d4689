"""Let a release write the folders of both classes named `Checkpointer`.

    mpiexec -n 2 python tests/compat/make_checkpoint_fixtures.py tests/fixture/releases/COMMIT

``checkpoints.tar.xz`` has a folder for each loop, and in ``NAME.digests`` where the release's ranks
have ended. With ``check`` or ``check-torch``, the script continues the loops in the working folder.
"""

import hashlib
import runpy
import sys
import tarfile
import tempfile
from contextlib import chdir, closing
from functools import partial
from pathlib import Path

import ml_dtypes
import numpy as np
from mpi4py import MPI

from paropt_hpc import Averager, Checkpointer
from paropt_hpc.comm import Communicator

HERE = Path(__file__).resolve()
WORLD = MPI.COMM_WORLD
SAVED, STEPS = 3, 6
ENTRIES = 4608  # just enough to be compressed


def target(rng):
    """Return a periodic array, which keeps the archive small."""
    return np.resize(rng.integers(-8, 8, 4).astype("f4"), ENTRIES)


def other_leaves(n):
    """Return every further kind of leaf."""
    matrix = n * np.arange(6.0).reshape(2, 3)
    arrays = [matrix.T, matrix[:0], matrix > 2, matrix.astype(ml_dtypes.bfloat16)]
    return {"arrays": arrays, 3: (n + WORLD.rank, n / 3, n * 1j, np.float32(n), str(n), None)}


def numpy_loop(method, comm, folder):
    """Return the first step, and the bytes of the result."""
    average, rng = Averager(comm, method=method), np.random.default_rng(comm.rank)
    with closing(Checkpointer(folder, average)) as checkpointer:
        w, rng, others = checkpointer.restore((np.zeros(ENTRIES, "f4"), rng, other_leaves(0)))
        for step in range(first := checkpointer.steps, STEPS):
            change = (target(rng) - w) / 4
            w = average(w + change) if method == "gossip" else w + average(change)
            others = other_leaves(2) if step == 0 else others
            checkpointer.step((w, rng, others))
            if checkpointer.steps == SAVED:
                checkpointer.save()
    assert repr(others) == repr(other_leaves(2))
    return first, average.finish(w).tobytes()


def torch_loop(comm, folder):
    import torch

    import paropt_hpc.torch

    torch.distributed.init_process_group("paropt")
    model = torch.nn.ParameterList([torch.zeros(ENTRIES)])
    optimizer = torch.optim.SGD(model.parameters(), 0.25, 0.5)
    average = Averager(comm, method="topk")
    objects = {"model": model, "optimizer": optimizer, "average": average}
    with closing(paropt_hpc.torch.Checkpointer(folder, **objects)) as checkpointer:
        for step in range(first := checkpointer.load(), STEPS):
            rng = np.random.default_rng([comm.rank, step])
            model[0].grad = model[0].detach() - torch.from_numpy(target(rng))
            average.gradients(model)
            optimizer.step()
            checkpointer.step()
            if step + 1 == SAVED:
                checkpointer.save()
    torch.distributed.destroy_process_group()
    return first, model[0].numpy(force=True).tobytes()


LOOPS = {
    "check": {name: partial(numpy_loop, name) for name in ("topk", "quantized", "gossip")},
    "check-torch": {"torch": torch_loop},
}


def outcome(name, loop):
    with Communicator(WORLD, node_size=1) as comm:
        first, result = loop(comm, name)
    digests = " ".join(WORLD.allgather(hashlib.sha256(result).hexdigest()))
    return first, digests, np.frombuffer(result, "f4")


def check(name, loop):
    """The methods of these two releases had no delta encoding, and continue by today's rule."""
    first, digests, result = outcome(name, loop)
    assert first == SAVED, name
    if name == "gossip" or Path.cwd().name not in ("f6d2c27", "e37a52d"):
        assert digests == Path(f"{name}.digests").read_text(), name
    else:
        new = outcome(f"new-{name}", loop)[2]
        error = np.linalg.norm(result - new) / np.linalg.norm(new)
        assert error < 0.4, (name, error)  # the stored steps had the errors of that release


def write(path):
    anonymous = runpy.run_path(str(HERE.with_name("make_fixtures.py")))["anonymous"]
    with tempfile.TemporaryDirectory() as own, chdir(WORLD.bcast(own)):
        loops = LOOPS["check"] | LOOPS["check-torch"]
        digests = {name: outcome(name, loop)[1] for name, loop in loops.items()}
        if WORLD.rank == 0:
            for name, text in digests.items():
                Path(f"{name}.digests").write_text(text)
                Path(name, ".lock").unlink(missing_ok=True)  # it names the host
            with tarfile.open(path, "w:xz") as archive:
                archive.add(".", filter=anonymous)


if __name__ == "__main__":
    # A checkpoint records its script and the arguments, and another command gets a warning.
    action, sys.argv, __file__ = sys.argv[1], ["loop.py"], None
    if action in LOOPS:
        for name, loop in LOOPS[action].items():
            check(name, loop)
    else:
        write(Path(action, "checkpoints.tar.xz").resolve())
