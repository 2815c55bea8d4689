"""Which number of bits reaches a loss soonest, from the times of a step and of a link; pure."""

import math
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from paropt_hpc.exchange.low_rank.schedule import Schedule
from paropt_hpc.kernels.few_bits import ROW, nbytes

WHOLE = 32
"""The bits that stand for gradients as they are, in their own dtype."""

STEPS = {WHOLE: 1.0, 8: 1.01, 4: 1.02, 3: 1.07, 2: 1.05, 1: 1.12, 0.5: 1.16, 0.25: 1.48}
"""Steps to a loss over those of whole gradients: the largest mean over seeds, of AdamW and SGD."""

MUON_STEPS: dict[float, float] = {WHOLE: 1.0, 8: 1.03, 4: 1.05, 2: 1.17, 1: 1.33}
"""The same for a model whose matrices Muon trains."""

EXACTING_STEPS: dict[float, float] = {WHOLE: 1.0, 8: 1.01}
"""The same for an optimizer that fewer bits mislead: L-BFGS, or Muon without whitening."""

HARMLESS_STEPS = 1.05  # a setting that costs more is a trade, which only the user may choose
_TOP_K_WORK = 4.0  # over that of 4 bits, on a CPU
_PERIODIC_BITS = 0.125  # that `PeriodicSync` sends by default, for each parameter and step


class Costs(NamedTuple):
    """A step of one rank and its link; in seconds and bytes."""

    compute: float  # without any exchange
    window: float  # the part of it in which gradients can travel
    passes: float  # encoding and decoding, from 2 bits on
    entries: float  # that this rank exchanges with other nodes
    itemsize: float
    nodes: int
    bandwidth: float
    latency: float
    parts: int = 1  # that travel one after the other
    whole_overlaps: bool = False  # whether whole gradients use the window too
    steps: Mapping[float, float] = STEPS
    top_k_passes: float | None = None  # in place of `passes` below 2 bits; None: as on a CPU
    schedules: Mapping[float, Schedule] = {}  # of the model below 2 bits, which may send more
    whole_share: float = 1.0  # of their bytes that whole gradients send, if zeros are skipped

    def nbytes(self, bits: float) -> float:
        """Return the bytes that a rank sends in a step."""
        if bits == WHOLE:
            each = self.itemsize * self.whole_share
        elif schedule := self.schedules.get(bits):
            each = schedule.bits_of(schedule.code) / 8
        else:
            each = bits / 8 if bits < 2 else nbytes(ROW, int(bits)) / ROW
        return 2 * (self.nodes - 1) / self.nodes * self.entries * each

    def waiting(self, bits: float) -> float:
        """Predict the seconds for which a rank waits for the link in a step."""
        transfer = self.nbytes(bits) / self.bandwidth
        latency = self.latency * (1 if self.nodes == 2 and bits != WHOLE else 2)
        window = self.window if bits != WHOLE or self.whole_overlaps else 0.0
        if bits in self.schedules and self.schedules[bits].is_late:  # about half of it is late
            late = transfer - self.compute - self.work(bits)
            return latency + max(late, transfer / 2 - window, transfer / 2 / self.parts)
        return latency + max(transfer - window, transfer / self.parts)

    def work(self, bits: float) -> float:
        """Predict the seconds of encoding and decoding in a step."""
        if bits < 2:
            return _TOP_K_WORK * self.passes if self.top_k_passes is None else self.top_k_passes
        return 0.0 if bits == WHOLE else self.passes

    def step(self, bits: float) -> float:
        """Predict the seconds of a step."""
        return self.compute + self.waiting(bits) + self.work(bits)

    def to_loss(self, bits: float) -> float:
        """Predict the seconds for the progress of one step with whole gradients."""
        return self.step(bits) * self.steps[bits]

    def harmless(self) -> list[float]:
        """Return the bits that learn like whole gradients; 2 bits have no code for zero."""
        return [bits for bits, steps in self.steps.items() if steps <= HARMLESS_STEPS and bits > 2]

    def best(self, among: Iterable[float] | None = None) -> float:
        """Return the bits that reach a loss soonest; never 2, which can ruin an embedding.

        Nor may they send more than whole gradients without their zeros, to gain by overlap alone.
        """
        most = self.nbytes(WHOLE) if self.whole_share < 1 else math.inf
        options = (bits for bits in among or self.steps if bits != 2 and self.nbytes(bits) <= most)
        return min(options, key=self.to_loss, default=WHOLE)

    def periodic_sync(self) -> tuple[float, float]:
        """Predict the seconds of a step of `PeriodicSync`, and its steps over those of DDP."""
        transfer = self.entries * _PERIODIC_BITS / 8 * min(self.nodes - 1, 5) / self.bandwidth
        steps = max(1.15, 0.7 * math.log2(self.nodes))  # as a small GPT needs on 2, 4 and 16 ranks
        return max(self.compute, transfer + self.latency), steps


def overhead(steps: float) -> str:
    """Return a ratio of steps in words."""
    return f"about {steps - 1:.0%} more steps"
