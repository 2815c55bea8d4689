"""What each step sends, learns and keeps of the residual, in the warm-up and after it; pure.

Where the matrices have nearly all the directions that they may have, their other entries bear more
delay. These then travel a step late, and at one bit the density of the warm-up falls exponentially,
as in Y. Lin et al., "Deep gradient compression", ICLR 2018. With fewer directions both cost steps.

`Clipping` turns the factors by which a loop scales its gradients into the share of the residual to
keep. A loop clips only the part of a spike that has arrived. The rest would dominate later steps,
so it must shrink alike. The usual factor does not count, since it will apply to the rest anyway.

`compress_gradients` measures the factor on a sample of the gradient, after the backward pass and at
the optimizer's step, apart from a ``GradScaler``'s scale. The ranks agree on it through the flags.
"""

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np

from paropt_hpc.exchange.low_rank.bit_budget import DENSE, Layout, code_for
from paropt_hpc.exchange.low_rank.numpy_backend import Operations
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

# The usual factor is this percentile of so many steps. The median could make a spike of every other
# step, as with two alternating tasks, and so many cuts would leave no error feedback.
_PERCENTILE, _WINDOW = 40, 50
# Of the usual factor. A loop that clips every step would else lose gradient in half of them.
_UNUSUAL = 0.5
_EXPONENT = 0x7F800000  # the bits of a float32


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


class Clipping:
    """The factors of the last steps; no operation depends on a value, so no host waits."""

    def __init__(self, ops: Operations) -> None:
        self._ops = ops
        self._factors: Array | None = None  # NaN where unknown
        self._is_noted = False  # whether the last of them belongs to the last mean

    def note(self, factor: Array | float) -> None:
        """Note by what the last mean has been multiplied; of several factors the least counts."""
        ops, xp = self._ops, self._ops.xp
        old = ops.zeros(_WINDOW) + np.nan if self._factors is None else self._factors
        new = ops.zeros(1)
        new += factor
        parts = [old[:-1], xp.fmin(old[-1:], new)] if self._is_noted else [old[1:], new]
        self._factors, self._is_noted = xp.concatenate(parts), True

    @np.errstate(all="ignore")
    def take(self) -> Array | None:
        """Return the share to keep, of shape (1,), once for each mean; None without a factor.

        It is a power of two or 0, so that it scales exactly and fits into the range flags.
        """
        if self._factors is None or not self._is_noted:
            return None
        xp, factors, self._is_noted = self._ops.xp, self._factors, False
        place = (factors < np.inf).sum().reshape(1) * _PERCENTILE // 100  # NaN is sorted last
        ratio = factors[-1:] / factors[factors.argsort()[place]]
        nearest = ((ratio * 2**0.5).view(xp.int32) & _EXPONENT).view(xp.float32)
        return xp.where(ratio < _UNUSUAL, nearest, 1)

    def state(self) -> dict[str, Any]:
        """Return the state, without copies."""
        return {} if self._factors is None else {"factors": self._factors, "noted": self._is_noted}

    def load_state(self, saved: Mapping[str, Any]) -> None:
        """Continue from a state; that of release 0.6.0 or earlier has no factors."""
        self._factors = self._ops.placed(saved["factors"]) if "factors" in saved else None
        self._is_noted = bool(saved.get("noted", False))
