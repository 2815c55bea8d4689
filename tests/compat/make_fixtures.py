"""Let a release write the run folders and states that the tests open.

    python tests/compat/make_fixtures.py tests/fixture/releases/COMMIT

The archive has, for each training, the user's ``NAME.toml``, ``stopped/NAME`` from a run that a
signal ended inside an epoch, and ``finished/NAME`` from one that was not disturbed.
It also has ``tables/``, ``hooks/`` and ``sync/``, if the release has those features.
"""

import os
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
from contextlib import suppress
from pathlib import Path

from paropt_hpc.comm import world
from paropt_hpc.errors import StoppedError
from paropt_hpc.train import load_config, train

LARGE = "model.hidden=[55] "  # just enough parameters to be compressed
TOPK = LARGE + "compress.method='topk' compress.density=0.25 "
TRAININGS = {
    "allreduce": "train.optimizer='adam' train.accumulate=2 train.schedule='cosine'",
    "topk": TOPK + "compress.momentum_correction=true",
    "localsgd": "strategy.name='localsgd'",
    "inside-round": "strategy.name='localsgd' strategy.period=10",
    "outer-momentum": "strategy.name='localsgd' strategy.period=3 strategy.outer_momentum=0.5",
    "parameter-server": "strategy.name='parameter-server'",
    "gossip": "strategy.name='gossip' strategy.tracking=true",
    "async-gossip": "strategy.name='async-gossip' strategy.lead=2",
    "push-sum": "strategy.name='push-sum'",
    "choco": TOPK + "strategy.name='choco' train.momentum=0.0",
    "float16": "exchange.dtype='float16' exchange.loss_scale_period=3",
    "few-bits": LARGE + "exchange.name='few-bits'",
    "few-bits-2": LARGE + "exchange.name='few-bits' exchange.bits=2",
    "few-bits-1": LARGE + "exchange.name='few-bits' exchange.bits=1 exchange.start_steps=5",
    "gossip-4-bits": LARGE + "strategy.name='gossip' strategy.bits=4 strategy.overlap=true",
    "speculation": "strategy.name='parameter-server' strategy.staleness_policy='speculate' "
    "strategy.synchronous_steps=3",
    "gossip-momentum": "strategy.name='gossip' strategy.mixing_momentum=0.6",
}
SWEEP = """base = "localsgd.toml"
repeats = 3
target.value = 0.3
axes.ranks = [2]
"""
HOUSES = "id,area,town,built,price,kind\n" + "".join(
    f"{i},{'' if i % 41 == 0 else i % 97 + 0.5},{('Ulm', 'Köln', 'Graz')[i % 3]},"
    f"{1950 + i % 70}-03-{13 + i % 15},{1000 * (i % 97) + 50_000 * (i % 3)},"
    f"{('flat', 'große Villa')[i % 97 > 40]}\n"
    for i in range(300)
)
SPARSE = "".join(f"{2 * (i % 2) - 1} {1 + i % 2}:1 {3 + i % 7}:0.{i}\n" for i in range(300))
TABLES = {
    "classes": ["houses.csv", "--label=kind"],
    "regression": ["houses.csv", "--label=price"],
    "libsvm": ["sparse.libsvm"],
}


def write_settings():
    for name, own in TRAININGS.items():
        lines = f"model.hidden=[4] train.epochs=3 train.batch=128 train.lr=0.05 {own}".split()
        values = dict(line.split("=") for line in lines)
        Path(f"{name}.toml").write_text("".join(f"{k} = {v}\n" for k, v in values.items()))


def stop_in_second_epoch(step, total, loss):
    if step == 14:
        signal.raise_signal(signal.SIGTERM)


def write_trainings():
    with world() as comm:
        for path in sorted(Path().glob("*.toml")):
            train(load_config(path, [f"run.dir=finished/{path.stem}"]), comm)
            given = [f"run.dir=stopped/{path.stem}", "checkpoint.keep=1"]
            config = load_config(path, [*given, "checkpoint.every_steps=17"])
            with suppress(StoppedError):
                train(config, comm, stop_in_second_epoch)


def write_tables(folder):
    """Train on tables, and keep what each model predicts for its own data."""
    folder.mkdir()
    (folder / "houses.csv").write_text(HOUSES, "utf-8")
    (folder / "sparse.libsvm").write_text(SPARSE)
    for name, given in TABLES.items():
        settings = [f"--set=run.dir={name}", "--set=train.epochs=4", "--set=model.hidden=[8]"]
        for command in ["train", *given, *settings], ["predict", name, given[0], f"-o{name}.csv"]:
            subprocess.run([sys.executable, "-m", "paropt_hpc", *command], cwd=folder, check=True)


def anonymous(member):
    """Leave out the names of user and host, and what no test reads."""
    if Path(member.name).name in (".lock", "log.txt") or member.name.endswith(
        (".png", ".html", ".svg")
    ):
        return None
    member.uid = member.gid = member.mtime = 0
    member.uname = member.gname = ""
    return member


def main(target):
    here = Path(__file__).resolve()
    two_ranks = [*os.environ.get("PAROPT_MPIEXEC", "mpiexec").split(), "-n", "2", sys.executable]
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        write_settings()
        subprocess.run([*two_ranks, here], check=True)
        for checkpoints in Path().glob("finished/*/checkpoints"):
            shutil.rmtree(checkpoints)
        Path("sweep.toml").write_text(SWEEP)
        subprocess.run([sys.executable, "-m", "paropt_hpc", "experiment", "sweep.toml"], check=True)
        write_tables(Path("tables"))
        for script in "hook_states.py", "sync_folders.py":
            subprocess.run([*two_ranks, here.with_name(script), "write"], check=True)
        with tarfile.open(target / "training.tar.xz", "w:xz") as archive:
            archive.add(".", filter=anonymous)


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve()) if sys.argv[1:] else write_trainings()
