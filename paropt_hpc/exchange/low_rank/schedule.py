"""What each step sends and learns, during the compression warm-up and after it; pure.

Where the matrices have nearly all the directions that they may have, their other entries bear more
delay. These then travel a step late, and at one bit the density of the warm-up falls exponentially,
as in Y. Lin et al., "Deep gradient compression", ICLR 2018. With fewer directions both cost steps.
"""

from collections.abc import Iterable
from typing import NamedTuple

from paropt_hpc.exchange.low_rank.plan import DENSE, Layout, code_for
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.block_sync import Code

WARM_UP_STEPS = 100
_MIN_DIRECTIONS = 28  # in the mean over all entries
_STAGES, _MAX_KEPT = 10, 1024  # of a warm-up that thins out
# The subspace follows its own coefficients in every step, since less often costs steps. Only the
# whole mean shows new directions; after the warm-up it is searched once in so many steps.
SEARCH_EVERY = 16
SUBSPACE_RATE, _PATTERN_RATE = 0.2, 0.05  # weights of a step in the running means
_TOLERANCE = 1.05  # a message that exceeds the bits by less is not worth a remark


class Step(NamedTuple):
    """The settings of one step."""

    code: Code  # of the Top-k entries
    is_late: bool  # whether these travel after the step, and count in the next
    pattern_rate: float
    searches: bool
    retained: Array | None = None  # the share of all that is pending; see `Clipping.take`


class Schedule:
    """For the chunks of one model; with `overlaps`, messages can travel between two steps."""

    def __init__(
        self, layouts: Iterable[Layout], bits: float, warm_up: int, *, overlaps: bool = False
    ) -> None:
        self._layouts, self._bits, self._warm_up = list(layouts), bits, warm_up
        self._entries = sum(one.entries() for one in self._layouts)
        self.code = code_for(self._layouts, bits * self._entries / 8)
        stacks = [one for layout in self._layouts for one in layout.stacks]
        directions = sum(len(one.starts) * one.entries * (one.left + one.right) for one in stacks)
        bears_delay = directions >= _MIN_DIRECTIONS * self._entries
        self._thins, self.is_late = bears_delay and bits == 1, bears_delay and overlaps

    def step(self, number: int) -> Step:
        """Return the settings of a step; they count from 1."""
        pattern_rate = max(_PATTERN_RATE, 1 / number)
        if number > self._warm_up:
            return Step(self.code, self.is_late, pattern_rate, number % SEARCH_EVERY == 0)
        stage = (number - 1) * _STAGES // self._warm_up
        kept = min(round(self.code.kept * 2 ** (1 - stage / _STAGES)), _MAX_KEPT)
        return Step(DENSE._replace(kept=kept) if self._thins else DENSE, False, pattern_rate, True)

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
