"""Lets an adaptive optimizer on each rank follow the mean gradient, though the shards differ.

Adam divides a rank's gradient by its own second moment, so a rank with a small gradient pulls as
hard as one with a large gradient. The mean of such updates rests at a wrong optimum. So each
gradient gets an offset: how far the rank's gradients have lately been from the mean of all ranks,
as in SCAFFOLD (Karimireddy et al., ICML 2020).
"""

from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.exchange import Exchange
from paropt_hpc.kernels.arrays import Array, like, namespace, to_host


def rounds_per_mean(exchange: Exchange) -> int:
    """Return the rounds in which an exchange sends about as much as one exact mean."""
    density = getattr(getattr(exchange, "compressor", None), "density", 1.0)
    share = 1.0 if exchange.sent_whole else density * getattr(exchange, "bits", 32) / 32
    return max(1, round(1 / share))


class GradientOffsets:
    """Renews the offsets after the rounds 1, 2, 4 and so on, and at least once in `interval`."""

    def __init__(self, comm: Communicator, params: Array, interval: int) -> None:
        self._comm, self._interval = comm, interval
        self._offset, self._total = namespace(params).zeros((2, params.size), params.dtype)
        self._count = 0  # of the gradients in the total

    def add_to(self, gradient: Array) -> None:
        """Note a gradient, and shift it in place."""
        self._total += gradient
        self._count += 1
        gradient += self._offset

    def end_round(self, rounds: int) -> None:
        """Renew the offsets if that is due after so many rounds; collective."""
        if rounds % self._interval and (rounds > self._interval or rounds.bit_count() > 1):
            return
        ranks = int(np.count_nonzero(self._comm.gather_scalars(self._count)))
        self._total /= max(1, self._count)
        self._offset[:] = self._total
        self._comm.allreduce(self._offset)
        self._offset *= bool(self._count) / max(1, ranks)  # a rank without samples has no distance
        self._offset -= self._total
        self._total[:], self._count = 0, 0

    def state_dict(self) -> dict[str, Any]:
        """Return the state of this rank, no copy."""
        return {"offset": self._offset, "total": self._total, "count": self._count}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a state, or without one begin anew."""
        for name, vector in ("offset", self._offset), ("total", self._total):
            vector[:] = like(to_host(state[name]), vector) if state else 0
        self._count = int(state.get("count", 0))
