"""Low-rank plus Top-k as an exchange, for a flat gradient."""

import logging
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.compress import why_whole
from paropt_hpc.exchange.exchange import Exchange
from paropt_hpc.exchange.top_k import plan
from paropt_hpc.exchange.top_k.mean import TopKMean
from paropt_hpc.exchange.top_k.operations import Operations
from paropt_hpc.exchange.top_k.schedule import Schedule
from paropt_hpc.kernels.arrays import Array, all_finite, copy_to_device, to_host

_log = logging.getLogger(__name__)


class DirectionsAndTopK(Exchange):
    """Averages gradients in one of `plan.BITS`; those on a GPU pass through the host.

    With other bits, shapes or ranks, a loaded state is dropped and the warm-up restarts.
    """

    def __init__(self, comm: Communicator, bits: float, start_steps: int) -> None:
        super().__init__(comm)
        self._bits, self._start_steps, self._steps = bits, start_steps, 0
        self._mean: TopKMean | None = None

    def start(self, n: int, dtype: np.dtype[Any], xp: Any = np) -> None:
        """Allocate the state for gradients of `n` entries."""
        super().start(n, dtype, xp)
        self.sent_whole, self._steps = why_whole(n, self.comm.size), 0
        regions = plan.consecutive(self.shapes or [(n,)])
        layout = plan.layout_of(regions, self._bits)
        self._announces = self.comm.rank == 0  # in the first step, when a state has been loaded
        self._schedule = Schedule([layout], self._bits, self._start_steps)
        self._key = plan.key_of((layout, self.comm.size, self._bits))
        self._mean = None if self.sent_whole else TopKMean(self.comm, Operations(), layout)

    def finish(self, gradient: Array, *, check: bool = False) -> bool:
        """Encode, combine and decode; collective. See `Exchange.finish`.

        A matrix with a NaN on one rank is NaN on all. The state stays finite.
        """
        if self._mean is None:
            self.comm.allreduce(gradient, "mean")
        else:
            if self._announces:
                self._announces = False
                _log.warning("exchange.bits: %s", self._schedule.announcement(self._steps))
            self._steps += 1
            with np.errstate(over="ignore"):
                narrow = to_host(gradient).astype(np.float32, copy=False)
            self._mean.average([narrow], self._schedule.step(self._steps))
            copy_to_device(narrow.astype(gradient.dtype, copy=False), gradient)
        return not check or all_finite(gradient)

    def state_dict(self) -> dict[str, Any]:
        """Return the state of this rank, without copies; local."""
        if self._mean is None:
            return {}
        return {"top_k": self._mean.state() | {"key": self._key, "steps": self._steps}}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state of this rank if it fits; local."""
        saved = state.get("top_k")
        if self._mean is not None and saved and int(saved["key"]) == self._key:
            self._steps = int(saved["steps"])
            self._mean.load_state(
                {name: to_host(saved[name]) for name in saved.keys() - {"key", "steps"}}
            )
