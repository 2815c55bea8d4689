"""What a sender of Top-k has sent in its last steps, beside what 4-bit quantization would."""

from collections import deque
from typing import NamedTuple

import numpy as np

from paropt_hpc.kernels import few_bits
from paropt_hpc.kernels.quantize import ValueType
from paropt_hpc.kernels.topk_message import VALUE_TYPES

_MAX_STEPS = 1000  # more than a report covers
_BITS = {kind: bits for bits, kind in VALUE_TYPES.items()}


class Sent(NamedTuple):
    """Sums over some steps; those of several ranks can be added. A message counts per receiver."""

    entries: float = 0  # of the ranges that the messages stand for
    selected: float = 0
    value_bits: float = 0
    bytes: float = 0

    def __str__(self) -> str:
        values = f" with {self.value_bits / self.selected:.2g}-bit values" if self.selected else ""
        return (
            f"a density of {self.selected / self.entries:.2g}{values}, "
            f"or {8 * self.bytes / self.entries:.2g} bits per entry"
        )


class SendLog:
    """The steps of a rank that sends `n` entries to other nodes, `owned` of them to all.

    Attributes
    ----------
    steps : deque
        For each step, the value type of both stages, and the bytes of the sender's totals.
    quantized_bytes : float
        What the rank would send in a step of 4-bit quantization.
    """

    def __init__(self, n: int, owned: int, nodes: int) -> None:
        self._receivers = np.array([1, nodes - 1])  # of a message, in each stage
        self._entries = n - owned + (nodes - 1) * owned
        self.quantized_bytes = 2 * (nodes - 1) * few_bits.nbytes(n, 4) / nodes
        self.steps: deque[tuple[ValueType, ValueType, bytes]] = deque(maxlen=_MAX_STEPS)

    def last(self, count: int) -> Sent:
        """Return the sums over so many steps, or over as many as it remembers."""
        steps = list(self.steps)[-count:]
        if not steps:
            return Sent()
        bits = np.array([[_BITS[first], _BITS[second]] for first, second, _ in steps])
        totals = np.frombuffer(b"".join(step[2] for step in steps)).reshape(len(steps), 2, -1)
        selected = totals[:, :, 2] * self._receivers
        return Sent(
            entries=len(steps) * self._entries,
            selected=float(selected.sum()),
            value_bits=float((selected * bits).sum()),
            bytes=float((totals[:, :, 3] * self._receivers).sum()),
        )
