"""What each step sends and learns, during the compression warm-up and after it; pure."""

from collections.abc import Iterable
from typing import NamedTuple

from paropt_hpc.exchange.top_k.plan import DENSE, Layout, code_for
from paropt_hpc.kernels.block_sync import Code

WARM_UP_STEPS = 100
# The subspace follows its own coefficients, which is cheap. Only the whole mean shows new
# directions, so it is searched during the warm-up, and then once in so many steps.
FOLLOW_EVERY, SEARCH_EVERY = 4, 16
_PATTERN_RATE, _SUBSPACE_RATE = 0.05, 0.2  # weights of an update in the running means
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
        warms_up = number <= self._warm_up
        return Step(
            DENSE if warms_up else self.code,
            self._overlaps and not warms_up,
            max(_PATTERN_RATE, 1 / number),
            _SUBSPACE_RATE * (warms_up or number % FOLLOW_EVERY == 0),
            warms_up or number % SEARCH_EVERY == 0,
        )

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
