"""The all-reduce of the gradients by which a run goes on once its gossip has met trouble."""

import json
from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.exchange.delta.reducer import DeltaReducer
from paropt_hpc.exchange.delta.thresholds import Thresholds
from paropt_hpc.exchange.quantized.reducer import QuantizedReducer
from paropt_hpc.exchange.reducer import Entries, ExactReducer, Reducer
from paropt_hpc.exchange.transient_state import BULKY
from paropt_hpc.kernels import device
from paropt_hpc.kernels.array_list import Vector
from paropt_hpc.kernels.arrays import Array, namespace, placed, to_host
from paropt_hpc.kernels.reference.delta import BITS

_OUTLINE = "outline"  # in a state: the bytes of JSON, with numbered places for the vectors
_PLACE = "vector and shape"


class Fallback:
    """The mean of ``method="quantized"``, or with 0 `bits` the exact one; collective.

    It takes the `bits` of the gossip, but at least 4. `arrays`, `sizes` and `near` are as in
    `TrackedGossip`, and `saved` is a `state_dict`, or empty.
    """

    def __init__(
        self,
        comm: Communicator,
        hierarchical: bool,
        bits: int,
        arrays: Sequence[Entries],
        sizes: Sequence[int],
        near: Array,
        saved: dict[str, Any],
    ) -> None:
        self._mean: Reducer = ExactReducer(comm)
        if 0 < bits <= BITS:  # fewer would leave a deterministic loop far from its optimum
            self._mean = DeltaReducer(comm, hierarchical, Thresholds())
        elif bits:
            self._mean = QuantizedReducer(comm, bits, hierarchical, aligns=True)
        self._mean.arrays, xp = arrays, namespace(near)
        self._mean.start({str(i): (size,) for i, size in enumerate(sizes)}, near.dtype, xp)
        if saved:
            state = json.loads(bytes(saved[_OUTLINE]), object_hook=partial(_filled, saved))
            rest = {name: one for name, one in state.items() if name not in BULKY}
            self._mean.load_state_dict(state | placed(rest, xp.asarray))

    def average(self, source: Vector, target: Vector) -> None:
        """Write the mean of vectors that are finite or all NaN, in place on a GPU; collective."""
        mean = self._mean
        mean.average_into(source, target)
        if mean.awaits_gpu and device.is_device(target):
            device.synchronize(target)
            mean.correct_last_step(target)

    def state_dict(self) -> dict[str, Any]:
        """Return the mean's state as nothing but vectors, which any checkpoint can store."""
        vectors: dict[str, Any] = {}

        def described(one: Any) -> Any:
            if not one.ndim:
                return one.item()
            vectors[name := str(len(vectors))] = to_host(one).ravel()
            return {_PLACE: [name, one.shape]}

        outline = json.dumps(self._mean.state_dict(), default=described)
        return vectors | {_OUTLINE: np.frombuffer(outline.encode(), np.uint8)}


def _filled(vectors: dict[str, Any], table: dict[str, Any]) -> Any:
    if _PLACE not in table:
        return table
    name, shape = table[_PLACE]
    return np.array(vectors[name]).reshape(shape)
