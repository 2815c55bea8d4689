"""The mean of a density without `bits`: Top-k that sends whole values, by `Sparse`."""

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.compress import TopK
from paropt_hpc.exchange.reducer import Shapes, State, entries_in
from paropt_hpc.exchange.topk import array_scales
from paropt_hpc.exchange.topk.base import TopKBase, drop_nonfinite
from paropt_hpc.exchange.topk.sparse_exchange import Sparse
from paropt_hpc.exchange.transient_state import ARRAY_SCALES
from paropt_hpc.kernels.array_list import Vector, on_vector
from paropt_hpc.kernels.arrays import Array


class PlainTopKReducer(TopKBase):
    """Averages by a `TopK` without quantized values, after scaling up small arrays."""

    _factors: array_scales.ArrayScales | None = None  # after `start`

    def __init__(self, comm: Communicator, top_k: TopK, hierarchical: bool | None) -> None:
        self.comm = comm
        self.hierarchical = hierarchical
        self.density = top_k.density
        self.warm_up = int(top_k.warmup_steps or 0)
        self._sparse = Sparse(comm, top_k, hierarchical=hierarchical)

    def start(self, shapes: Shapes, dtype: np.dtype[Any], xp: Any) -> None:
        """See `Reducer`."""
        self._sparse.start(entries_in(shapes), dtype, xp)
        self.why_exact = self._sparse.sent_whole
        self._factors = array_scales.ArrayScales(
            self.comm, shapes, self._sparse.compressor.density, xp
        )

    def average_into(self, source: Vector, target: Vector) -> None:
        """See `Reducer`."""
        if self._factors and not self.why_exact:
            self._factors.observe(source, self._residual)
        if self._factors and any(self._factors.exponents):
            on_vector(partial(self._average_scaled, self._factors), source, target)
        else:
            self._sparse.average_into(source, target)
        if self._sparse.compressor.nonfinite:
            drop_nonfinite(self._sparse.compressor.residual)

    def _residual(self) -> tuple[Array, int]:
        """Return it without a copy, also one that has just been loaded, and its first entry."""
        state = self._sparse.state_dict()
        holder = state.get("share") or state["compressor"]
        return holder.get("residual", np.empty(0)), int(holder.get("start", 0))

    def _average_scaled(self, scales: array_scales.ArrayScales, vector: Array) -> None:
        scales.apply(vector, 1)
        self._sparse.average_into(vector, vector)
        scales.apply(vector, -1)

    def peak_finder(self) -> Callable[[], float] | None:
        """See `Reducer`."""
        return self._sparse.peak_finder()

    def note_clipping(self, factor: float) -> None:
        """See `Reducer`."""
        self._sparse.note_clipping(factor)

    @property
    def has_residual_to_deliver(self) -> bool:
        """See `Reducer`."""
        return self._sparse.residual is not None

    def state_dict(self) -> State:
        """See `Reducer`."""
        return self._sparse.state_dict() | (self._factors.state_dict() if self._factors else {})

    def load_state_dict(self, state: State) -> None:
        """See `Reducer`."""
        self._sparse.load_state_dict({key: state[key] for key in state if key != ARRAY_SCALES})
        if self._factors:
            self._factors.load_state_dict(state)

    def widened(self, state: State, old: Shapes, new: Shapes) -> State:
        """See `Reducer`."""
        return super().widened(state, old, new) | array_scales.widened_scales(state, old, new)

    def counters(self, state: State) -> State:
        """See `Reducer`."""
        return super().counters(state) | {ARRAY_SCALES: state.get(ARRAY_SCALES, {})}
