"""The mean of a density without `bits`: Top-k that sends whole values, by `Sparse`."""

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.compress import TopK
from paropt_hpc.compress.arithmetic import scale
from paropt_hpc.exchange.delta.sampling import Sampler
from paropt_hpc.exchange.reducer import Shapes, State, entries_in
from paropt_hpc.exchange.topk.base import TopKBase, drop_nonfinite
from paropt_hpc.exchange.topk.sparse_exchange import Sparse
from paropt_hpc.exchange.transient_state import ARRAY_SCALES
from paropt_hpc.kernels.array_list import Vector, on_vector
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.nonfinite import magnitudes as magnitudes_at

_PERIOD = 32  # steps, at most, from one sample to the next
_MIN_CHANGE = 3  # of an exponent; arrays of similar sizes keep the selection by magnitude alone
_MAX_EXPONENT = 60  # so that a sudden gradient of an ordinary size does not overflow float32


class ArrayScales:
    """The exponents for arrays with these `shapes`; equal on all ranks.

    So that an array with small gradients competes in the selection, it is multiplied by a power of
    two, and its mean is divided again, which changes no digit. The ranks agree on it by a sample.
    """

    exponents: list[int]
    _steps: int

    def __init__(self, comm: Communicator, shapes: Shapes, density: float) -> None:
        self._comm = comm
        self._density = density
        self._sizes = [math.prod(shape) for shape in shapes.values()]
        self._sampler = Sampler(self._sizes)
        self.load_state_dict({})

    def observe(self, source: Vector, residual: Callable[[], tuple[Array, int]]) -> None:
        """Count a step, and adapt the exponents if that is due; collective.

        `residual` returns the vector that must follow them, and the number of its first entry.
        """
        self._steps += 1
        is_due = self._steps.bit_count() == 1 or self._steps % _PERIOD == 0
        if is_due and len(self._sizes) > 1:
            changes = self._wanted(source) - self.exponents
            changes[abs(changes) < _MIN_CHANGE] = 0
            self._multiply(changes.tolist(), *residual())
            self.exponents = (self.exponents + changes).tolist()

    @np.errstate(all="ignore")
    def _wanted(self, source: Vector) -> Array:
        """Return what would bring each array to the magnitude of those that are selected."""
        sampler = self._sampler
        sample = magnitudes_at(source, sampler.places)
        own = sampler.by_array(np.add, np.array([sample, sample > 0]))
        totals, counts = self._comm.allreduce(own.ravel()).reshape(2, -1)
        magnitudes = np.where(counts > 0, totals / counts, 0)
        order = np.argsort(-magnitudes, kind="stable")
        entries = (self._sizes * counts / np.maximum(sampler.counts, 1))[order].cumsum()
        rival = magnitudes[order[entries.searchsorted(self._density * entries[-1])]]
        # Unlike a logarithm, this is exact on any processor.
        exponents = np.frexp(rival / magnitudes)[1] - 1
        return np.where(counts > 0, exponents.clip(0, _MAX_EXPONENT), self.exponents)

    def apply(self, vector: Array, sign: int) -> None:
        """Multiply the arrays by their factors, or with a `sign` of -1 divide them."""
        self._multiply([sign * one for one in self.exponents], vector, 0)

    @np.errstate(over="ignore")
    def _multiply(self, exponents: list[int], vector: Array, first: int) -> None:
        for array, exponent in enumerate(exponents):
            if exponent:
                at = self._sampler.range_of(array)
                scale(vector[max(at.start - first, 0) : max(at.stop - first, 0)], 2.0**exponent)

    def state_dict(self) -> State:
        """Return the counters, which JSON can store."""
        return {ARRAY_SCALES: {"steps": self._steps, "exponents": self.exponents}}

    def load_state_dict(self, state: State) -> None:
        """Restore them; without any, no array has a factor yet."""
        saved = state.get(ARRAY_SCALES, {})
        self._steps = saved.get("steps", 0)
        self.exponents = saved.get("exponents", [0] * len(self._sizes))


def widened_scales(state: State, old: Shapes, new: Shapes) -> State:
    """Return the counters for the `new` arrays, which include the `old` ones."""
    if not state.get(ARRAY_SCALES):
        return {}
    known = dict(zip(old, state[ARRAY_SCALES]["exponents"], strict=True))
    return {ARRAY_SCALES: {"exponents": [known.get(name, 0) for name in new]}}


class PlainTopKReducer(TopKBase):
    """Averages by a `TopK` without quantized values, after scaling up small arrays."""

    _factors: ArrayScales | None = None  # after `start`
    _is_on_gpu = False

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
        self._factors = ArrayScales(self.comm, shapes, self._sparse.compressor.density)
        self._is_on_gpu = xp is not np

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

    def _average_scaled(self, scales: ArrayScales, vector: Array) -> None:
        scales.apply(vector, 1)
        self._sparse.average_into(vector, vector)
        scales.apply(vector, -1)

    def peak_finder(self) -> Callable[[], float] | None:
        """See `Reducer`."""
        return None if self._is_on_gpu else self._sparse.peak_finder()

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
        return super().widened(state, old, new) | widened_scales(state, old, new)

    def counters(self, state: State) -> State:
        """See `Reducer`."""
        return super().counters(state) | {ARRAY_SCALES: state.get(ARRAY_SCALES, {})}
