"""Let 0.16.0 stop a training by nodes, with options that Top-k by nodes no longer takes.

    python tests/compat/make_top_k_fixtures.py tests/fixture/releases/c2667dd

``top_k_by_nodes.tar.xz`` has ``run.toml``, and the folders ``stopped/`` and ``finished/`` as in
make_fixtures.py. With ``train`` or ``resume``, the script is one of four ranks.
"""

import os
import runpy
import shutil
import subprocess
import sys
import tarfile
import tempfile
from contextlib import chdir, suppress
from pathlib import Path

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import StoppedError
from paropt_hpc.train import load_config, train

HERE = Path(__file__).resolve()
SETTINGS = """
model.hidden = [55]
train = {epochs = 3, batch = 128, lr = 0.05, momentum = 0.9}
compress = {method = "topk", density = 0.25, momentum_correction = true}
exchange = {hierarchical = true, scheme = "reselect"}
"""


def run(*assignments, observer=None):
    from mpi4py import MPI

    with Communicator(MPI.COMM_WORLD, node_size=2) as comm, suppress(StoppedError):
        config = load_config(Path("run.toml"), ["checkpoint.keep=1", *assignments])
        train(config, comm, observer)


def write(target, shared):
    launcher = os.environ.get("PAROPT_MPIEXEC", "mpiexec").split()
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        Path("run.toml").write_text(SETTINGS)
        subprocess.run([*launcher, "-n", "4", sys.executable, HERE, "train"], check=True)
        shutil.rmtree("finished/checkpoints")
        Path("finished/model.npz").unlink()
        with tarfile.open(target / "top_k_by_nodes.tar.xz", "w:xz") as archive:
            archive.add(".", filter=shared["anonymous"])


if __name__ == "__main__":
    if sys.argv[1] == "resume":
        run("run.dir=stopped", "run.resume=true")
        sys.exit()
    shared = runpy.run_path(str(HERE.with_name("make_fixtures.py")))
    if sys.argv[1] == "train":
        run("run.dir=finished")
        run("run.dir=stopped", observer=shared["stop_in_second_epoch"])
    else:
        write(Path(sys.argv[1]).resolve(), shared)
