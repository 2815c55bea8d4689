"""Let a release write runs by nodes, an experiment, and a server's state of a PyTorch optimizer.

    python tests/compat/make_run_fixtures.py tests/fixture/releases/COMMIT

``runs.tar.xz`` has the folders ``stopped/`` and ``finished/`` as in make_fixtures.py, from two
nodes of two ranks. With a name from `ACTIONS`, the script is one rank of that action.
"""

import os
import runpy
import shutil
import subprocess
import sys
import tarfile
import tempfile
from contextlib import chdir, suppress
from functools import partial
from pathlib import Path

from paropt_hpc.comm import Communicator, world
from paropt_hpc.errors import StoppedError
from paropt_hpc.train import ParameterServer, Replica, load_config, train

HERE = Path(__file__).resolve()
TRAINING = "train = {epochs = 3, batch = 128, lr = 0.05, momentum = 0.0}\n"
FILES = {
    "gossip": TRAINING + "model.hidden = [4]\nstrategy = {name = 'gossip', hierarchical = true}",
    "top-k": TRAINING + "model.hidden = [55]\nexchange.hierarchical = true\n"
    "compress = {method = 'topk', density = 0.25}",
    "base": "train.epochs = 1\nmodel.hidden = [2]",
    "sweep": "base = 'base.toml'\nrepeats = 3\ntarget.value = 0.1\naxes.ranks = [1]",
}
# What a later release adds to the last table of a file.
ADDED = {"04d3073": {"gossip": "exact = true", "top-k": "bits = 2"}}
# What one replaces in all files.
SCALED = "method = 'topk', density = 0.25", "method = 'scaled-topk'"
REPLACED = dict.fromkeys(("f6d2c27", "e32444f", "48a65bd", "21202ba", "ee2937e", "c2667dd"), SCALED)
REPLACED["1de9680"] = SCALED


def train_by_nodes(kind, *assignments, observer=None):
    from mpi4py import MPI

    with Communicator(MPI.COMM_WORLD, node_size=2) as comm:
        for name in "gossip", "top-k":
            given = [f"run.dir={kind}/{name}", "checkpoint.keep=1", *assignments]
            with suppress(StoppedError):
                train(load_config(Path(f"{name}.toml"), given), comm, observer)


def write_trainings():
    train_by_nodes("finished")
    stop = runpy.run_path(str(HERE.with_name("make_fixtures.py")))["stop_in_second_epoch"]
    train_by_nodes("stopped", observer=stop)


def serve(steps, saved=None):
    """Train with one server and one worker; return the parameters and the state."""
    import torch

    w = torch.zeros(5, requires_grad=True)
    optimizer = torch.optim.Adam([w], 0.1)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)
    strategy = ParameterServer(world(), optimizer, 1, look_ahead=False, scheduler=scheduler)
    replica = Replica(strategy, [w])
    if saved is not None:
        w.data.copy_(saved[0])
        replica.load_state_dict(saved[1])
    for _ in range(steps if strategy.works else 0):
        replica.step([w.detach() - torch.arange(5.0)])
    replica.finish()
    return w.detach(), replica.state_dict()


def server(*, writes):
    import torch

    path = f"server-{world().rank}.pt"
    if writes:
        torch.save((serve(4), serve(7)[0]), path)
    saved, expected = torch.load(path, weights_only=False)
    torch.testing.assert_close(serve(3, saved)[0], expected)


ACTIONS = {
    "train": write_trainings,
    "resume": partial(train_by_nodes, "stopped", "run.resume=true"),
    "serve": partial(server, writes=True),
    "continue-server": partial(server, writes=False),
}


def main(target):
    launcher = os.environ.get("PAROPT_MPIEXEC", "mpiexec").split()
    anonymous = runpy.run_path(str(HERE.with_name("make_fixtures.py")))["anonymous"]
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        for name, text in FILES.items():
            text = text.replace(*REPLACED.get(target.name, ("", "")))
            added = ADDED.get(target.name, {}).get(name)
            Path(f"{name}.toml").write_text(f"{text[:-1]}, {added}}}\n" if added else f"{text}\n")
        for ranks, action in ("4", "train"), ("2", "serve"):
            subprocess.run([*launcher, "-n", ranks, sys.executable, HERE, action], check=True)
        subprocess.run([sys.executable, "-m", "paropt_hpc", "experiment", "sweep.toml"], check=True)
        for checkpoints in [*Path().rglob("checkpoints")]:
            if checkpoints.parts[0] != "stopped":
                shutil.rmtree(checkpoints)
                (checkpoints.parent / "model.npz").unlink()
        with tarfile.open(target / "runs.tar.xz", "w:xz") as archive:
            archive.add(".", filter=anonymous)


if __name__ == "__main__":
    ACTIONS[sys.argv[1]]() if sys.argv[1] in ACTIONS else main(Path(sys.argv[1]).resolve())
