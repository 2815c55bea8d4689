"""Runs of ``paropt train`` on the digits."""

import json
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any


def training_config(width: int, epochs: int, batch: int, lr: float) -> str:
    """Return a training of the digits with two hidden layers."""
    return f"""
[data]
format = "digits"
[model]
hidden = [{width}, {width}]
[train]
epochs = {epochs}
batch = {batch}
lr = {lr}
"""


def training_command(config: Path, run: Path, settings: Iterable[str]) -> list[str]:
    """Return the command of a training as one of the ranks, its results in the folder `run`."""
    command = [sys.executable, "-m", "mpi4py", "-m", "paropt_hpc", "train", str(config)]
    for setting in (f"run.dir={run}", *settings):
        command += ["--set", setting]
    return command


def read_epochs(run: Path) -> list[dict[str, Any]]:
    """Return the metrics of each epoch of a training."""
    with (run / "metrics.jsonl").open(encoding="utf-8") as lines:
        return [json.loads(line) for line in lines]
