"""What the folder of a training holds, and whether a resumed run may replace it; all local."""

import json
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

from paropt_hpc.errors import ConfigError
from paropt_hpc.runs.checkpoint import saved_steps
from paropt_hpc.runs.file_errors import raising_os_errors, read_if_exists, retrying
from paropt_hpc.runs.overwrite_check import is_ours

#: name in the run folder
MODEL_FILE = "model.npz"


def is_finished(folder: Path) -> bool:
    """Return whether a run has written its results."""
    return is_ours(folder / "summary.json") or is_ours(folder / MODEL_FILE)


def finished_epochs(folder: Path) -> int:
    """Return the epochs of the finished run; 0 if its summary is missing or damaged."""
    content = read_if_exists(folder / "summary.json") or b""
    with suppress(ValueError, LookupError, TypeError):
        return int(json.loads(content)["epochs"])
    return 0


def positions(folder: Path) -> Iterator[dict[str, Any]]:
    """Yield the position of each checkpoint with a readable manifest, the newest first."""
    steps = saved_steps(folder / "checkpoints")
    for checkpoint in sorted(steps, key=steps.__getitem__, reverse=True):
        content = read_if_exists(checkpoint / "manifest.json") or b""
        try:
            position = dict(json.loads(content)["position"])
        except (ValueError, LookupError, TypeError):
            continue
        yield position


def stored_checksums(folder: Path) -> dict[str, str]:
    """Return the checksums of the data files that a run was trained on, if it has stored any."""
    path = folder / MODEL_FILE

    def read() -> dict[str, str]:
        with (
            raising_os_errors(),
            path.open("rb") as file,
            np.load(file, allow_pickle=False) as arrays,
        ):
            return dict(json.loads(str(arrays.get("about/checksums", "{}"))))

    in_model = retrying(read, path) if is_ours(path) else {}
    return in_model or next((one.get("checksums", {}) for one in positions(folder)), {})


def refuse_other_kind(folder: Path) -> None:
    """Raise ConfigError if the folder is that of a search, or of a `Checkpointer`."""
    is_search = is_ours(folder / "objective.json") and not is_ours(folder / "defaults.json")
    if is_search or any("config" not in position for position in positions(folder)):
        raise ConfigError(f"cannot resume: {folder} holds no training; name another run.dir")
