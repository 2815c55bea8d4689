"""Low-rank plus Top-k for one rank's shard of a flat gradient."""

import logging
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from paropt_hpc.exchange.hierarchical.layout import Nodes
from paropt_hpc.exchange.hierarchical.node_sum import on_host
from paropt_hpc.exchange.low_rank import bit_budget
from paropt_hpc.exchange.low_rank.numpy_backend import Operations
from paropt_hpc.exchange.low_rank.reducer import LowRankChunk
from paropt_hpc.exchange.low_rank.schedule import Clipping, Schedule
from paropt_hpc.exchange.reduce_scatter import Peers
from paropt_hpc.kernels.arrays import Array


class LowRankShard:
    """Has the calls of a `QuantizedShard`, in one of `bit_budget.BITS`.

    With other bits, shapes or ranks, a loaded state is dropped and the warm-up restarts.
    """

    needs_host = True
    delay = 8

    def __init__(
        self,
        nodes: Nodes,
        peers: Peers,
        shapes: Sequence[tuple[int, ...]],
        bits: float,
        start_steps: int,
        buffer: Callable[[int, int], Array] | None = None,
    ) -> None:
        regions = bit_budget.consecutive(shapes)
        shards = bit_budget.shares_of(regions, nodes.shares)
        layouts = [bit_budget.layout_of(bit_budget.within(regions, one), bits) for one in shards]
        self.shares, self._steps, self._warm_up = nodes.padded(shards), 0, start_steps
        self._announces = nodes.rank == 0  # in the first step, when a state has been loaded
        self._schedule = Schedule(layouts, bits, start_steps)
        self.clipping = Clipping(Operations())
        self._mean: LowRankChunk | None = None
        if nodes.local_rank < len(layouts):
            self._key = bit_budget.key_of((*layouts, peers.size, bits))
            layout = layouts[nodes.local_rank]
            self._mean = LowRankChunk(peers, Operations(), layout, nodes.local_rank, buffer=buffer)

    @property
    def is_warm(self) -> bool:
        """Whether the last step came after the warm-up."""
        return self._steps > self._warm_up

    def average(self, own: Array | list[Array]) -> int:
        """Replace the shard by the mean; a matrix with a NaN on one peer is NaN on all."""
        if self._mean is None:
            return 0
        if self._announces:
            self._announces = False
            logging.getLogger(__name__).warning(
                "paropt: %s", self._schedule.announcement(self._steps)
            )
        self._steps += 1
        step = self._schedule.step(self._steps)._replace(retained=self.clipping.take())
        return self._mean.average(own if isinstance(own, list) else [own], step)

    def state_dict(self) -> dict[str, Any]:
        """Return the state of this rank, without copies; local."""
        if self._mean is None:
            return {}
        own = self._mean.state() | self.clipping.state()
        return {"top_k": own | {"key": self._key, "steps": self._steps}}

    def load_state_dict(self, state: dict[str, Any]) -> bool:
        """Restore the state of this rank if it fits, and return whether it does; local."""
        saved = state.get("top_k")
        if self._mean is None or not saved or int(saved["key"]) != self._key:
            return False
        self._steps = int(saved["steps"])
        arrays = {name: on_host(one) for name, one in saved.items()}
        self._mean.load_state(arrays)
        self.clipping.load_state(arrays)
        return True

    def add_unsent(self, own: Array) -> None:
        """Add what the residuals of this rank have not delivered."""
        if self._mean is not None:
            self._mean.add_unsent(unsent := np.zeros_like(own))
            retained = self.clipping.take()
            own += unsent if retained is None else retained * unsent
