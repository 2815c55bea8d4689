"""`paropt train` on two hosts outlasts a suspension longer than its timeout; needs root, iproute2.

It learns MNIST if the variable ``MNIST`` names a folder with the files ``t10k-*-ubyte.gz``, and
otherwise the small digits that come with the package. ``pytest -s`` shows the accuracies.
"""

import contextlib
import importlib
import os
import runpy
import shutil
import signal
import sys
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from paropt_hpc.runs import read_summary

NAMESPACES = runpy.run_path(str(Path(__file__).with_name("test_network_namespaces.py")))
TIMEOUT, PAUSE = 4, 7  # seconds; a worker gives its server two more than the timeout
STRATEGIES = {
    "allreduce": "name = 'allreduce'",
    "gossip": "name = 'gossip'\noverlap = true",
    "parameter-server": "name = 'parameter-server'",
}
WRITE_PID = 'echo $$ > "$0.${PMI_RANK:-$OMPI_COMM_WORLD_RANK}.pid"; exec "$@"'

pytestmark = pytest.mark.slow


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(1) as threads:
        yield threads


@pytest.fixture
def hosts(monkeypatch: pytest.MonkeyPatch, pool: ThreadPoolExecutor) -> Iterator[Any]:
    """Yield a network, whose removal ends a job before the pool waits for it."""
    if not NAMESPACES["can_make_namespaces"]():
        pytest.skip("needs root, iproute2 and namespaces")
    monkeypatch.syspath_prepend(NAMESPACES["BENCHMARKS"])
    with importlib.import_module("harness.network_namespaces").SlowNetwork(2, 1e10) as network:
        yield network


def settings(strategy: str) -> str:
    task = "train.epochs = 100\n"
    if mnist := os.environ.get("MNIST"):
        stem = Path(mnist, "t10k").resolve()
        task = f"train.epochs = 15\ndata.train = '{stem}-images-idx3-ubyte.gz'\n"
        task += f"data.format = 'idx'\ndata.train_labels = '{stem}-labels-idx1-ubyte.gz'\n"
    return f"{task}[strategy]\n{STRATEGIES[strategy]}\n"


def train(hosts: Any, strategy: str, folder: Path) -> float:
    """Return the test accuracy. The ranks write their process ids beside the folder."""
    (file := folder.with_suffix(".toml")).write_text(settings(strategy))
    mpiexec = shutil.which(os.environ.get("PAROPT_MPIEXEC", "mpiexec").split()[0])
    assert mpiexec
    command = ["sh", "-c", WRITE_PID, str(folder), "env", f"PAROPT_TIMEOUT={TIMEOUT}"]
    command += [sys.executable, "-m", "paropt_hpc", "train", str(file), f"--set=run.dir={folder}"]
    hosts.mpiexec(Path(mpiexec), 1, command, {})
    return read_summary(folder)["test_accuracy"]


def await_epoch(job: Future[float], folder: Path) -> None:
    """Wait until the job has finished another epoch."""

    def written() -> int:
        return sum(file.stat().st_size for file in folder.glob("metrics.jsonl"))

    before = written()
    while written() == before:
        assert not job.done(), job.exception() or "the training was too short"
        time.sleep(0.002)


def suspend(folder: Path, awaited: int) -> None:
    """Stop one rank first and continue it last, so that the other is stopped amid a wait."""
    with contextlib.ExitStack() as stack:
        for rank, seconds in (awaited, 0.3), (1 - awaited, PAUSE):
            pid = int(folder.with_suffix(f".{rank}.pid").read_text())
            os.kill(pid, signal.SIGSTOP)
            stack.callback(resume, pid)
            time.sleep(seconds)
        assert not (folder / "summary.json").exists(), "the training was too short"


def resume(pid: int) -> None:
    time.sleep(0.3)
    with contextlib.suppress(ProcessLookupError):  # the job's status tells
        os.kill(pid, signal.SIGCONT)


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_a_suspended_training_ends_as_accurate(
    hosts: Any, pool: ThreadPoolExecutor, tmp_path: Path, strategy: str
) -> None:
    expected = train(hosts, strategy, tmp_path / "undisturbed")
    job = pool.submit(train, hosts, strategy, folder := tmp_path / "suspended")
    for awaited in 0, 1:
        await_epoch(job, folder)
        suspend(folder, awaited)
    found = job.result()
    print(f"\nACCURACY of {strategy}: {expected:.2%} undisturbed, {found:.2%} suspended twice")
    assert found == expected > 0.9
