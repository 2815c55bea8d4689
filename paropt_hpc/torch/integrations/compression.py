"""What all integrations of `compress_gradients` do when their framework wraps, saves or logs."""

import contextlib
import logging
import pickle
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from paropt_hpc import _nfs
from paropt_hpc.errors import ConfigError, DataError
from paropt_hpc.exchange.low_rank.schedule import WARM_UP_STEPS
from paropt_hpc.runs.files import replacing
from paropt_hpc.torch._checksums import Archive
from paropt_hpc.torch.compression import GradientCompression, compress_gradients
from paropt_hpc.torch.compression.state import check_bits, check_start
from paropt_hpc.torch.hooks.plan import wrapper_in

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
        """Write this rank's file; local. Ranks whose files do not fit together start afresh."""
        if self.states:
            folder.mkdir(parents=True, exist_ok=True)
            with replacing(_file_in(folder)) as file:
                torch.save([state.state_dict() for state in self.states], file)

    def load(self, folder: Path) -> None:
        """Read this rank's file, if there is one; call it on all ranks."""
        saved: list[dict[str, Any]] = []
        try:
            with contextlib.suppress(FileNotFoundError):
                if self.states:
                    _nfs.refresh(_file_in(folder))
                    Archive(_file_in(folder)).verify()
                    saved = torch.load(_file_in(folder), weights_only=True)
        except (DataError, OSError, RuntimeError, EOFError, pickle.UnpicklingError) as error:
            _log.warning("compress_gradients starts afresh: cannot read %s (%s)", folder, error)
        for number, state in enumerate(self.states):
            state.load_state_dict(saved[number] if number < len(saved) else {})


def _file_in(folder: Path) -> Path:
    return folder / f"rank{dist.get_rank()}.pt"
