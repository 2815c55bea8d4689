"""An `Exchange` in place of streaming: all changes in one vector on the host, averaged at once."""

from typing import Any

import numpy as np
import torch

from paropt_hpc.exchange import Exchange
from paropt_hpc.torch.arrays import as_array
from paropt_hpc.torch.periodic_sync.rule import Rule
from paropt_hpc.torch.periodic_sync.trees import converted
from paropt_hpc.train.outer_step import average_changes


class Averaging:
    """Moves a rule by an exchange, which holds the residual; creation is collective."""

    def __init__(self, rule: Rule, exchange: Exchange) -> None:
        self.exchange, self._rule = exchange, rule
        self._changes = torch.empty_like(rule.vectors["common"])
        exchange.start(len(self._changes), as_array(self._changes).dtype)
        self._share_residual()

    def run(self) -> None:
        """Average the changes and apply them; collective."""
        average_changes(self.exchange, as_array(self._rule.changes(self._changes)))
        self._share_residual()
        self._rule.move(self._changes)

    def flush(self) -> None:
        """Apply the residuals of all ranks, whole; collective."""
        if (residual := self._rule.vectors.get("residual")) is not None:
            self.exchange.comm.allreduce(as_array(self._changes.copy_(residual)), "mean")
            residual.zero_()
            self._rule.move(self._changes)

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the exchange as tensors, without copies."""
        residual = self._rule.vectors.get("residual")
        return converted(
            self.exchange.state_dict(),
            np.ndarray,
            lambda array: residual if array is self.exchange.residual else torch.as_tensor(array),
        )

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state of the exchange."""
        arrays = converted(state, torch.Tensor, lambda tensor: as_array(tensor.cpu()).copy())
        self.exchange.load_state_dict(arrays)
        self._share_residual()

    def _share_residual(self) -> None:
        self._rule.vectors.pop("residual", None)
        if self.exchange.residual is not None:
            self._rule.vectors["residual"] = torch.from_numpy(self.exchange.residual)
