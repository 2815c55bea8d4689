"""Exchanges that read a caller's arrays where they are, and write the mean elsewhere.

Beside `Exchange.finish`, they have two steps, of which each rank may take either. `average_into`
leaves the gradient alone unless it is `out`. `try_average_pieces` does the same for contiguous
NumPy vectors, one for each of `shapes`, or does nothing and returns False. A piece of `out`
overlaps nothing, or is its own input. Top-k has them in `paropt_hpc.exchange.sparse`.
"""

from typing import Any

import numpy as np

from paropt_hpc.exchange.few_bits import FewBits
from paropt_hpc.exchange.low_rank.exchange import LowRankShare
from paropt_hpc.exchange.low_rank.operations import Operations
from paropt_hpc.exchange.nodes.layout import Nodes
from paropt_hpc.kernels.arrays import Array, like
from paropt_hpc.kernels.backend import fast_path


class DirectFewBits(FewBits):
    """`FewBits` with those steps, and access to the residual from another layout of the ranks."""

    @property
    def nodes(self) -> Nodes:
        """The layout that the state belongs to."""
        return self._nodes

    @property
    def has_unsent(self) -> bool:
        """Whether the next steps deliver a residual from another layout."""
        return bool(self._unsent_steps)

    def skip_warm_up(self) -> None:
        """Compress fully from the first step, also below 2 bits; before `start`."""
        self._start_steps = 0

    def hand_over(self) -> None:
        """Start afresh, and deliver the present residuals with the next gradients."""
        assert self._share is not None
        self._hand_over(self._share)

    def roll_back(self, state: dict[str, Any]) -> None:
        """Return to an earlier state of this run, without starting afresh."""
        assert self._share is not None
        self._share.load_state_dict(state.get(self._nodes.key, state))

    def average_exactly(self, gradient: Array, out: Array) -> None:
        """Average without compression, and deliver the next part of that residual."""
        out[:] = gradient + like(self._unsent.astype(out.dtype), out)
        self._count_unsent(self.comm.allreduce(out, "mean"))

    def average_into(self, gradient: Array, out: Array) -> None:
        """Write the mean; collective."""
        if out is not gradient:
            out[:] = gradient
        self.finish(out)

    def try_average_pieces(self, gradient: list[Array], out: list[Array]) -> bool:
        """Write the mean of the pieces, and return whether it has; collective."""
        share: Any = self._share
        if share is None or (native := fast_path(gradient[0], out[0])) is None:
            return False
        if gradient[0].dtype != np.float32 or self._peers is not None or self._unsent_steps:
            vector = self._staging.take(self._n, np.float32, np)
            with np.errstate(over="ignore"):
                np.concatenate(gradient, out=vector)
            self.finish(vector)
            Operations().spread(vector, out)
        elif not isinstance(share, LowRankShare):
            share.mean.average_pieces(native, gradient, out, share.bits)
        else:  # the low-rank kernels work in place
            if out is not gradient:
                native.try_copy_arrays(gradient, out)
            share.average(out)
        return True
