"""The native passes of a step, run by the `pipeline`; see ``csrc/kernels/quantization``."""

from typing import Any

import numpy as np

from paropt_hpc.exchange.quantized.pipeline import Pipeline
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.backend import implementation


class LateBuffers:
    """The memory in which each group of segments in flight keeps its late messages."""

    def __init__(self) -> None:
        self._free: list[Array] = []
        self._bytes = 0

    def take(self, size: int) -> Array:
        """Return at least so many bytes. Those used last are most likely in the cache."""
        if size > self._bytes:
            self._free = []
            self._bytes = size
        return self._free.pop() if self._free else np.empty(self._bytes, np.uint8)

    def give_back(self, room: Array) -> None:
        """Keep a room for the next group."""
        self._free.append(room)


def run_passes(
    pipeline: Pipeline, passes: Any, rooms: LateBuffers | None = None, *, decodes: bool = True
) -> float:
    """Take a step with a native ``StepPasses``; collective over the peers.

    It returns a bound on the first entries of the mean's blocks. Without `rooms`, the first pass
    applies any late messages.
    """
    taken: dict[int, Array] = {}  # by the first segment of a group
    peaks = [0.0]

    def encode(group: range) -> None:
        if rooms is not None:
            taken[group.start] = rooms.take(passes.room_bytes(len(group)))
        passes.encode(group.start, group.stop, taken.get(group.start))

    def combine(group: range) -> None:
        passes.combine(group.start, group.stop, taken.get(group.start))

    def decode(group: range) -> None:
        if decodes:
            peaks.append(passes.decode(group.start, group.stop, taken.get(group.start)))
        if rooms is not None:
            rooms.give_back(taken.pop(group.start))

    pipeline.run(encode, combine, decode, implementation().openmp_threads())
    return max(peaks)
