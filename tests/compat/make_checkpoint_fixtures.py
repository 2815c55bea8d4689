"""Let a release write the folders of both classes named `Checkpointer`.

    mpiexec -n 2 python tests/compat/make_checkpoint_fixtures.py tests/fixture/releases/COMMIT

``checkpoints.tar.xz`` has a folder for each loop, and in ``NAME.digests`` where the release's ranks
have ended. With ``check`` or ``check-torch``, the script continues the loops in the working folder.
"""

import hashlib
import runpy
import shutil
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
# What method="gossip" was in the stored releases.
PLAIN = {"topology": "mesh", "bits": 4, "hierarchical": True, "pairwise_weights": True}


def target(rng):
    """Return a periodic array, which keeps the archive small."""
    return np.resize(rng.integers(-8, 8, 4).astype("f4"), ENTRIES)


def other_leaves(n):
    """Return every further kind of leaf."""
    matrix = n * np.arange(6.0).reshape(2, 3)
    arrays = [matrix.T, matrix[:0], matrix > 2, matrix.astype(ml_dtypes.bfloat16)]
    return {"arrays": arrays, 3: (n + WORLD.rank, n / 3, n * 1j, np.float32(n), str(n), None)}


class Record:
    """What a loop has loaded, and by how much its results have lagged behind the exact means."""

    def __init__(self, average, **arrays):
        self.average, self.lag = average, np.zeros(ENTRIES)
        self.loaded = flat(arrays | {"averager 0": {"state": self.state()}})

    def state(self):
        return self.average.state_dict()["state"]

    def note(self, given, result):
        self.lag += WORLD.allreduce(np.float64(given)) / WORLD.size - np.asarray(result)


def flat(value, path=""):
    """Return copies of the arrays in nested dicts, by their paths."""
    if isinstance(value, dict):
        parts = [flat(one, f"{path}/{key}".lstrip("/")) for key, one in value.items()]
        return {key: one for part in parts for key, one in part.items()}
    return {path: np.asarray(value).copy()} if getattr(value, "ndim", 0) else {}


def numpy_loop(method, comm, folder, *, tracks=False):
    """Return the first step, the bytes of the result, and a `Record`."""
    options = PLAIN if method == "gossip" and not tracks else {"method": method}
    average, rng = Averager(comm, **options), np.random.default_rng(comm.rank)
    with closing(Checkpointer(folder, average)) as checkpointer:
        w, rng, others = checkpointer.restore((np.zeros(ENTRIES, "f4"), rng, other_leaves(0)))
        record = Record(average, w=w)
        for step in range(first := checkpointer.steps, STEPS):
            change = (target(rng) - w) / 4
            if tracks:
                w = average(w - average.gradients(-change, at=w))
            elif method == "gossip":
                w = average(w + change)
            else:
                record.note(change, mean := average(change))
                w = w + mean
            others = other_leaves(2) if step == 0 else others
            checkpointer.step((w, rng, others))
            if checkpointer.steps == SAVED:
                checkpointer.save()
    assert repr(others) == repr(other_leaves(2))
    unbroken = np.random.default_rng(comm.rank)
    assert np.array_equal(target(rng), [target(unbroken) for _ in range(STEPS + 1)][-1])
    return first, average.finish(w).tobytes(), record


def torch_loop(comm, folder):
    import torch

    import paropt_hpc.torch

    torch.distributed.init_process_group("paropt")
    model = torch.nn.ParameterList([torch.zeros(ENTRIES)])
    optimizer = torch.optim.SGD(model.parameters(), 0.25, 0.5)
    average = Averager(comm, method="topk")
    objects = {"model": model, "optimizer": optimizer, "average": average}
    with closing(paropt_hpc.torch.Checkpointer(folder, **objects)) as checkpointer:
        first = checkpointer.load()
        record = Record(average, w=model[0].detach(), optimizer=optimizer.state_dict()["state"])
        for step in range(first, STEPS):
            rng = np.random.default_rng([comm.rank, step])
            model[0].grad = model[0].detach() - torch.from_numpy(target(rng))
            given = model[0].grad.numpy().copy()
            average.gradients(model)
            record.note(given, model[0].grad)
            optimizer.step()
            checkpointer.step()
            if step + 1 == SAVED:
                checkpointer.save()
    torch.distributed.destroy_process_group()
    return first, model[0].numpy(force=True).tobytes(), record


LOOPS = {
    "check": {name: partial(numpy_loop, name) for name in ("topk", "quantized", "gossip")},
    "check-torch": {"torch": torch_loop},
}


def outcome(name, loop):
    with Communicator(WORLD, node_size=1) as comm:
        first, result, record = loop(comm, name)
        state = record.state()
    digests = " ".join(WORLD.allgather(hashlib.sha256(result).hexdigest()))
    return first, digests, record, state


def stored_arrays(name):
    """Read this rank's arrays of 0.10.0 or 0.11.0 without the package, named as in a `Record`."""
    if name == "torch":
        import torch

        saved = torch.load(next(Path(name).glob(f"*/rank{WORLD.rank}.pt")))["others"]
        own = {"w": saved["model"]["0"], "optimizer": saved["optimizer"]["state"]}
        return flat(own | {"averager 0": {"state": saved["average"]["state"]}})
    arrays = {}
    for rank in 0, WORLD.rank:  # the first file has what the ranks have in common
        with np.load(f"{name}/step-{SAVED:08}/rank-{rank:05}.npz") as file:
            arrays |= {key: file[key] for key in file if key.startswith("averager")}
            arrays |= {"w": file["state[0]"]} if "state[0]" in file else {}
    return arrays


def check_whole(name, loop):
    """Every stored array must load, and the method must go on from its own."""
    stored = stored_arrays(name)
    first, _, record, state = outcome(name, loop)
    assert first == SAVED, name
    np.testing.assert_equal(record.loaded, stored, name)
    if name == "quantized":
        assert state["few_bits"]["steps"] == STEPS  # the weight of its running square
        assert abs(record.lag).max() < 0.2 * abs(stored["w"]).max()
    else:  # what Top-k owed has arrived, or is still owed
        before = stored["averager 0/state/compressor/residual"]
        arrived = WORLD.allreduce(before - np.asarray(state["compressor"]["residual"])) / WORLD.size
        assert abs(arrived + record.lag).max() < 1e-4 * abs(before).max(), name


def check_gossip(loop):
    """Either rule must go on, and with this loop both keep the mean of an unbroken run."""
    with Communicator(WORLD, node_size=1) as comm:
        expected = np.frombuffer(loop(comm, "unbroken")[1], "f4")
        for tracks in False, True:
            if WORLD.rank == 0:
                shutil.copytree("gossip", f"gossip-{tracks}")
            WORLD.Barrier()
            first, result, _ = loop(comm, f"gossip-{tracks}", tracks=tracks)
            assert first == SAVED
            np.testing.assert_allclose(np.frombuffer(result, "f4"), expected, atol=1e-4)


def check(name, loop):
    if name == "gossip":
        check_gossip(loop)
        if Path.cwd().name in ("ee2937e", "c2667dd"):  # these switched to another rule
            return
    # The methods of these two releases had no delta encoding, and continue by today's rule.
    if name != "gossip" and Path.cwd().name in ("f6d2c27", "e37a52d"):
        check_whole(name, loop)
    else:
        assert outcome(name, loop)[:2] == (SAVED, Path(f"{name}.digests").read_text()), name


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
