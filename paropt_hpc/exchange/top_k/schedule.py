"""What each step sends and learns, during the compression warm-up and after it; pure.

At one bit the density of the warm-up falls exponentially, as in Y. Lin et al., "Deep gradient
compression", ICLR 2018. With fewer bits that costs steps, so their warm-up sends every entry.
"""

from collections.abc import Iterable
from typing import NamedTuple

from paropt_hpc.exchange.top_k.plan import DENSE, Layout, code_for
from paropt_hpc.kernels.block_sync import Code

WARM_UP_STEPS = 100
_STAGES, _MIN_FIRST_KEPT, _MAX_FIRST_KEPT = 10, 600, 1024  # densities; entries of a block
# After the warm-up the subspace follows its own coefficients, which is cheap, every few steps.
# More rarely it searches the whole mean, which alone shows new directions.
FOLLOW_EVERY, SEARCH_EVERY = 4, 16
_PATTERN_RATE, _FIRST_RATE, _LATER_RATE = 0.05, 0.2, 0.4  # weights of an update in running means
_TOLERANCE = 1.05  # a message that exceeds the bits by less is not worth a remark


class Step(NamedTuple):
    """The settings of one step."""

    code: Code  # of the Top-k entries
    is_late: bool  # whether these travel after the step, and count in the next
    pattern_rate: float
    subspace_rate: float  # 0 if the subspace stays
    searches: bool


class Schedule:
    """For the chunks of one model; with `overlaps`, messages can travel between two steps."""

    def __init__(
        self, layouts: Iterable[Layout], bits: float, warm_up: int, *, overlaps: bool = False
    ) -> None:
        self._layouts, self._bits = list(layouts), bits
        self._warm_up, self._overlaps = warm_up, overlaps
        self._entries = sum(one.entries() for one in self._layouts)
        self.code = code_for(self._layouts, bits * self._entries / 8)

    def step(self, number: int) -> Step:
        """Return the settings of a step; they count from 1."""
        pattern_rate = max(_PATTERN_RATE, 1 / number)
        if number > self._warm_up:
            rate = _LATER_RATE * (number % FOLLOW_EVERY == 0)
            return Step(self.code, self._overlaps, pattern_rate, rate, number % SEARCH_EVERY == 0)
        first = min(max(2 * self.code.kept, _MIN_FIRST_KEPT), _MAX_FIRST_KEPT)
        stage = (number - 1) * _STAGES // self._warm_up
        kept = round(first * (self.code.kept / first) ** (stage / _STAGES))
        code = DENSE if self._bits < 1 else self.code._replace(kept=kept)
        return Step(code, False, pattern_rate, _FIRST_RATE, True)

    def bits_of(self, code: Code) -> float:
        """Return the bits per parameter of a step's messages."""
        return 8 * sum(one.nbytes(code) for one in self._layouts) / self._entries

    def announcement(self, done: int) -> str:
        """Say what is really sent, after so many steps."""
        text = f"sending {self.bits_of(self.code):.2f} bits per parameter"
        if self.bits_of(self.code) > _TOLERANCE * self._bits:
            text += f" (more than bits={self._bits}, since small or narrow ones take that much)"
        if (ahead := self._warm_up - done) > 0:
            first = self.bits_of(self.step(done + 1).code)
            text += f", after {ahead} steps of warm-up in at most {first:.1f} bits"
        return text
