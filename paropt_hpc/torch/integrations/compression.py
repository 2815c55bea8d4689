"""What all integrations of `compress_gradients` do when their framework wraps, saves or logs."""

import contextlib
import copy
import logging
import re
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO

import torch
import torch.distributed as dist
from torch import nn

from paropt_hpc._util import nfs
from paropt_hpc.errors import ConfigError, DataError, FileSystemError
from paropt_hpc.exchange.low_rank.schedule import WARM_UP_STEPS
from paropt_hpc.runs.file_errors import listing, make_folder, raising_os_errors
from paropt_hpc.runs.file_waits import waiting_for_files
from paropt_hpc.runs.files import is_link, remove, replace_file
from paropt_hpc.torch.checksums import Archive
from paropt_hpc.torch.compression import GradientCompression, compress_gradients
from paropt_hpc.torch.compression.state import check_bits, check_start
from paropt_hpc.torch.connection import connect
from paropt_hpc.torch.hooks.parameter_groups import wrapper_in
from paropt_hpc.torch.periodic_sync.state import files

_log = logging.getLogger(__name__)

FOLDER = "compress-gradients"  # inside a checkpoint, or after its name


class Compression:
    """The states of the models that a framework wraps in DDP; none on a single process.

    Attributes
    ----------
    states : list of GradientCompression
    """

    def __init__(self, framework: Any, bits: float | str, start_steps: int = WARM_UP_STEPS) -> None:
        self._bits, self._start_steps = check_bits(bits), check_start(start_steps)
        if hasattr(framework, "gradient_compression") or hasattr(framework, "periodic_sync"):
            raise ConfigError(
                "compress_gradients or use_periodic_sync was called on this object before; call "
                "one of them, once"
            )
        framework.gradient_compression = self
        self.states: list[GradientCompression] = []

    def add(self, model: nn.Module, *, only: bool = False) -> None:
        """Compress the gradients of a model if it has a new DDP; with `only`, forget the others."""
        ddp = wrapper_in(model)
        if ddp is not None and not hasattr(ddp, "gradient_compression"):
            vars(ddp)["gradient_compression"] = True
            new = compress_gradients(ddp, self._bits, start_steps=self._start_steps)
            self.states = [*(() if only else self.states), new]

    def metrics(self) -> dict[str, float]:
        """Return what this rank has sent to other nodes, and waited for them; local."""
        if not self.states:
            return {}
        return {
            "gradient_bits": self.states[0].bits,
            "gradient_bytes_sent": sum(state.bytes_sent for state in self.states),
            "gradient_seconds_waited": sum(state.seconds_waited for state in self.states),
        }

    def save(self, folder: Path) -> None:
        """Write this rank's file; local. Ranks whose files do not fit together start from zero."""
        if self.states:
            make_folder(folder)
            saved = [state.state_dict() for state in self.states]
            replace_file(_file_in(folder), partial(_write, saved))

    def load(self, folder: Path) -> None:
        """Read this rank's file, if there is one; call it on all ranks."""
        if not self.states:
            return
        comm = connect().when_idle()
        with waiting_for_files(comm, folder), comm.raise_on_all_ranks():
            saved = _read(folder)
        for number, state in enumerate(self.states):
            state.load_state_dict(saved[number] if number < len(saved) else {})

    def discard(self, folder: Path) -> None:
        """Remove the ranks' files, and the folder if that empties it; local."""
        if is_link(folder):
            remove(folder)
        for path in listing(folder):
            if re.fullmatch(r"rank\d+\.pt", path.name) and _has_states(path):
                remove(path)
        with contextlib.suppress(OSError):
            folder.rmdir()


def _write(saved: object, file: BinaryIO) -> None:
    with raising_os_errors():
        torch.save(saved, file)


def _read(folder: Path) -> list[dict[str, Any]]:
    """Return no states if the file is missing or damaged; an error of the file system is raised."""
    path = _file_in(folder)
    try:
        nfs.refresh(path)
        Archive(path).verify()
        return list(copy.deepcopy(files.read(path)))
    except FileSystemError:
        raise
    except FileNotFoundError:
        return []
    except (DataError, EOFError) as error:
        _log.warning("compress_gradients starts afresh: cannot read %s (%s)", folder, error)
        return []


def _has_states(path: Path) -> bool:
    """Return whether it is a file of `save`, whose content is a list of dicts."""
    try:
        content = files.read(path)
    except FileSystemError:
        raise
    except (DataError, EOFError):
        return False
    return isinstance(content, list) and all(isinstance(one, dict) for one in content)


def _file_in(folder: Path) -> Path:
    return folder / f"rank{dist.get_rank()}.pt"
