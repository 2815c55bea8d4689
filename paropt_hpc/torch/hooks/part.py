"""The gradients of some parameters as one compressed vector."""

from collections.abc import Mapping
from itertools import accumulate, pairwise

import torch
from torch import Tensor

from paropt_hpc.exchange import Sparse
from paropt_hpc.kernels import device
from paropt_hpc.torch.hooks.devices import as_array

Vectors = dict[str, Tensor]
"""What a compressor keeps for each entry, if anything: ``"residual"`` and ``"velocity"``."""


def wide(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype of residuals; in 16 bits they would swallow small gradients."""
    return torch.promote_types(dtype, torch.float32)


class Part:
    """Averages gradients like the given ones, which are flat and by parameter name."""

    def __init__(self, exchange: Sparse, gradients: Mapping[str, Tensor]) -> None:
        self.exchange = exchange
        ends = [0, *accumulate(map(len, gradients.values()))]
        self.places = {n: slice(*at) for n, at in zip(gradients, pairwise(ends), strict=True)}
        first = next(iter(gradients.values()))
        self._size, self._packed = ends[-1], first.new_empty(0, dtype=wide(first.dtype))
        self._before: tuple[dict[str, int], Vectors] = {}, {}
        like = as_array(self._packed)
        exchange.start(self._size, like.dtype, device.array_module(like))

    def vectors(self) -> Vectors:
        """Return those of the whole part; no copies."""
        velocity = self.exchange.state_dict()["compressor"].get("velocity")
        arrays = {"residual": self.exchange.residual, "velocity": velocity}
        return {
            kind: torch.as_tensor(array, device=self._packed.device)
            for kind, array in arrays.items()
            if array is not None
        }

    def take_over(self, counters: dict[str, int], kept: Mapping[str, Vectors]) -> None:
        """Continue from the vectors of each parameter, which may be on any device."""
        kinds = {kind for vectors in kept.values() for kind in vectors}
        whole = {kind: self._packed.new_zeros(self._size) for kind in kinds}
        for name, vectors in kept.items():
            for kind, vector in vectors.items():
                whole[kind][self.places[name]].copy_(vector)
        self._load(counters, whole)

    def back_up(self) -> None:
        """Copy the state for `roll_back`."""
        old = self._before[1]
        copies = {
            kind: old[kind].copy_(vector) if kind in old else vector.clone()
            for kind, vector in self.vectors().items()
        }
        self._before = self.exchange.compressor.counters(), copies

    def roll_back(self) -> None:
        """Return to the state of the last `back_up`."""
        self._load(*self._before)

    def average(self, gradients: list[Tensor]) -> bool:
        """Average in place; collective. If any rank has an overflow, only return False."""
        first = gradients[0]
        if first.dtype == self._packed.dtype and _adjacent(gradients):
            self._packed = first.new_empty(0)
            return self.exchange.finish(as_array(first.as_strided([self._size], [1])), check=True)
        if len(self._packed) != self._size:
            self._packed = self._packed.new_empty(self._size)
        for gradient, place in zip(gradients, self.places.values(), strict=True):
            self._packed[place].copy_(gradient)
        if not self.exchange.finish(as_array(self._packed), check=True):
            return False
        if first.dtype == torch.float16:
            self._saturate(torch.finfo(first.dtype).max)
        for gradient, place in zip(gradients, self.places.values(), strict=True):
            gradient.copy_(self._packed[place])
        return True

    def _saturate(self, largest: float) -> None:
        """Keep back the excess of entries that have grown beyond `largest` while they waited."""
        low, high = self._packed.aminmax()
        if low < -largest or high > largest:
            if (residual := self.vectors().get("residual")) is not None:
                residual += self._packed - self._packed.clamp(-largest, largest)
            self._packed.clamp_(-largest, largest)

    def _load(self, counters: dict[str, int], vectors: Vectors) -> None:
        state = self.exchange.state_dict()
        state["compressor"] |= counters | {kind: as_array(one) for kind, one in vectors.items()}
        self.exchange.load_state_dict(state)


def _adjacent(vectors: list[Tensor]) -> bool:
    """Return whether the vectors follow one another in one buffer."""
    return len({vector.untyped_storage().data_ptr() for vector in vectors}) == 1 and all(
        one.storage_offset() + len(one) == other.storage_offset()
        for one, other in pairwise(vectors)
    )
