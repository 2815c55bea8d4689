"""The scheme of ``exchange=``: the whole pseudo-gradient is averaged at once, on the host."""

from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from paropt_hpc.exchange import Exchange
from paropt_hpc.torch.backend.arrays import as_array
from paropt_hpc.torch.periodic_sync import flush as flushing
from paropt_hpc.torch.periodic_sync.collective import Flag, Header, PendingCollective
from paropt_hpc.torch.periodic_sync.meter import Meter
from paropt_hpc.torch.periodic_sync.outer_optimizer import OuterOptimizer
from paropt_hpc.torch.periodic_sync.trees import converted
from paropt_hpc.train.strategies.outer_step import average_changes

_TREND_ENTRIES = 1 << 14  # each round looks at so many, since none knows that it is the last


def _as_tensor(array: Any) -> torch.Tensor:
    """PyTorch cannot unpickle uint16. `FewBits` loads int16 with the same bits."""
    return torch.as_tensor(array.view("i2") if array.dtype == "u2" else array)


class Averaging:
    """A `Scheme` around an exchange, which holds the residual; creation is collective."""

    overlaps = False

    def __init__(self, outer: OuterOptimizer, meter: Meter, exchange: Exchange) -> None:
        self._outer, self._meter, self._exchange = outer, meter, exchange
        self._changes = torch.empty_like(outer.vectors["common"])
        exchange.start(len(self._changes), as_array(self._changes).dtype)
        self.density = exchange.density
        self.trend = flushing.NO_TREND
        self._share_residual()

    def step_bytes(self) -> None:
        """Return nothing: the exchange decides."""

    def is_due(self, steps: int, local_steps: int) -> bool:
        """Return whether the round is over."""
        return steps >= local_steps

    def start(self, pending: PendingCollective, header: Header, seed: int) -> None:
        """Start to send the header alone; `apply` sends the changes."""
        self.start_without_changes(pending, header)

    def start_without_changes(self, pending: PendingCollective, header: Header) -> None:
        """Start to send the header."""
        self._meter.bytes_sent += pending.send_to_all(self._meter.link, header)

    def apply(self, pending: PendingCollective) -> None:
        """Average the pseudo-gradients and apply them; collective."""
        with self._meter.blocking():
            vectors, recent = self._outer.vectors, self._outer.pseudo_gradient(self._changes)
            if "residual" in vectors:
                some = slice(None, None, len(recent) // _TREND_ENTRIES | 1)
                triple = recent[some], vectors["residual"][some], vectors["common"][some]
                self.trend = flushing.products([triple])
            average_changes(self._exchange, as_array(recent))
            self._share_residual()
            self._outer.move(recent)

    def has_unsent_steps(self) -> bool:
        """Return whether parameters have changed since."""
        return bool(self._outer.moved())

    def measure_trend(self) -> None:
        """Do nothing: each round has."""

    def finish_round(self, exchange: Callable[[Flag, bool], object], flush: bool) -> None:
        """Apply the residuals of all ranks, whole, if they are to be flushed; collective."""
        if flush and (residual := self._outer.vectors.get("residual")) is not None:
            with self._meter.blocking() as comm:
                comm.allreduce(as_array(self._changes.copy_(residual)), "mean")
                residual.zero_()
                self._outer.move(self._changes)

    def absorb(self) -> None:
        """Do nothing: the last collective has taken all."""

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the exchange as tensors, without copies."""
        residual = self._outer.vectors.get("residual")
        return converted(
            self._exchange.state_dict(),
            np.ndarray,
            lambda array: residual if array is self._exchange.residual else _as_tensor(array),
        )

    def load_state_dict(self, state: dict[str, Any] | None) -> None:
        """Restore the state of the exchange."""
        if state:
            arrays = converted(state, torch.Tensor, lambda tensor: as_array(tensor.cpu()).copy())
            self._exchange.load_state_dict(arrays)
            self._share_residual()

    def _share_residual(self) -> None:
        self._outer.vectors.pop("residual", None)
        if self._exchange.residual is not None:
            self._outer.vectors["residual"] = torch.from_numpy(self._exchange.residual)
