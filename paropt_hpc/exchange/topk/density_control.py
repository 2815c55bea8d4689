"""The settings of Top-k, and the closed loop by which a sender sets its density and bits; pure.

Sending the residual e would lower the loss by the learning rate times ``e . g``, where g is the
gradient. A step lowers it by the rate times ``g . g``. Their ratio is the *lag*: the steps by which
the residual holds training back, whatever the rate and the units. A sender raises its *level* while
its lag is above a target, and lowers it otherwise. A noisy array has much energy and no lag, so it
would hide the lag of the others. `ArrayLags` therefore measures that of each array too.

The arithmetic has no functions such as ``exp``, whose last bit would depend on the machine.

In ``paropt train``, a run starts at the level that sends all entries in 8 bits, which serves as a
warm-up. With owners, the messages to them and from them have separate levels.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from paropt_hpc.compress import TopK
from paropt_hpc.compress.compressor import value_encoder
from paropt_hpc.compress.scaled_topk import ScaledTopK
from paropt_hpc.kernels.arrays import Array, sample
from paropt_hpc.kernels.quantize import ValueType
from paropt_hpc.kernels.topk_message import VALUE_TYPES, Rule

MAX_BITS = max(VALUE_TYPES)  # of a value, at the highest level


class Tuning(NamedTuple):
    """The constants of the loop, which a state stores. The defaults are those of a new run."""

    # For each level: the density, the bits of a value, and the overshoot over the threshold. A
    # larger overshoot would help SGD, but it inflates the second moment of Adam.
    gathering: Sequence[Sequence[float]] = (
        (0.08, 2, 0.1),
        (0.11, 2, 0.1),
        (0.16, 2, 0.1),
        (0.22, 2, 0.1),
        (0.32, 2, 0.1),
        (0.45, 4, 0.07),
        (0.64, 4, 0.05),
        (1.0, 8, 0.0),
    )
    with_owners: Sequence[Sequence[float]] = (
        (0.3, 2, 0.07),
        (0.45, 4, 0.07),
        (0.64, 4, 0.05),
        (1.0, 4, 0.0),
        (1.0, 8, 0.0),
    )
    target: float = 0.05  # the lag in steps that is accepted
    weight: float = 0.3  # of a step in the running lag
    max_lag: float = 0.6  # of one step, so that an outlier is soon forgotten
    pace: float = 0.25  # the levels by which a step without lag falls
    max_move: float = 1.0  # the levels that any step can rise or fall
    # A mean has less noise than one gradient, so the lag counts once for each node, up to a limit.
    # An owner's limit is lower, since it sends a mean already.
    max_factor: float = 8
    max_owner_factor: float = 3
    # The lag of n entries of noise varies as 1 / sqrt(n). So that this does not raise the level,
    # the factor is also at most sqrt(n) over this margin.
    margin: float = 8


class ArrayTuning(NamedTuple):
    """The constants of `ArrayLags`, which a state stores too."""

    weight: float = 0.1  # of a step in the running lag of an array
    max_lag: float = 1.0  # of one step
    margin: float = 16  # as in `Tuning`, but wider, since the largest of many lags counts
    share: float = 0.35  # of that lag, which sets the level if it is above the lag of all arrays
    max_blocks: int = 32  # of an array, on which its lag is measured


class ArrayLags:
    """The running lag of each array in one stage of a sender, which counts up to `factor` times.

    `blocks` are the numbers of the stage's blocks, `arrays` the array of each, and `lengths` their
    entries.
    """

    def __init__(
        self, tuning: ArrayTuning, factor: float, blocks: Array, arrays: Array, lengths: Array
    ) -> None:
        _, firsts, counts = np.unique(arrays, return_index=True, return_counts=True)
        taken = np.minimum(counts, tuning.max_blocks)
        spread = zip(firsts, counts, taken, strict=True)
        sample = np.concatenate([first + np.arange(k) * n // k for first, n, k in spread])
        self._tuning = tuning
        self._places = 2 * blocks[sample, None] + [0, 1]
        self._requested: Array = None
        self._arrays = np.arange(len(taken)).repeat(taken)
        entries = np.bincount(self._arrays, lengths[sample])
        self._factors = np.minimum(factor, np.sqrt(entries) / tuning.margin)
        self.lags = np.zeros(len(taken))

    def request(self, dots: Array) -> None:
        """Let a GPU deliver what the next `update` needs with the wait before it."""
        self._requested = sample(dots, self._places)

    @np.errstate(all="ignore")
    def update(self, dots: Array) -> float:
        """Return the lag that counts after a step, from both dot products of all blocks."""
        tuning = self._tuning
        taken = sample(dots, self._places) if self._requested is None else self._requested
        self._requested = None
        # Unlike `sum`, this adds in the same order on every processor.
        squares = np.bincount(self._arrays, taken[:, 0])
        products = np.bincount(self._arrays, taken[:, 1])
        lags = self._factors * (products / squares - 1)
        lags[lags != lags] = 0  # an array without a gradient must not keep the level up
        np.minimum(np.maximum(lags, -tuning.max_lag), tuning.max_lag, out=lags)
        self.lags += tuning.weight * (lags - self.lags)
        return tuning.share * float(self.lags.max())


class Level:
    """The level of one stage of a sender.

    It starts at the height `first`, by default at the top, which serves as a warm-up. The lag is
    measured on so many `entries`, and counts `factor` times.

    Attributes
    ----------
    height : float
        From 0 to the number of the highest level. The nearest level applies.
    lag : float
        The running mean.
    arrays : ArrayLags or None
        If the stage has several arrays, and their lags count.
    """

    arrays: ArrayLags | None = None

    def __init__(
        self,
        tuning: Tuning,
        factor: float,
        entries: int,
        *,
        has_owners: bool,
        first: float = math.inf,
    ) -> None:
        self._tuning = tuning
        self._levels = tuning.with_owners if has_owners else tuning.gathering
        self.factor = factor
        self._factor = min(factor, math.sqrt(entries) / tuning.margin)
        self.top = len(self._levels) - 1.0
        self._first = min(first, self.top)
        self.restart()

    def restart(self) -> None:
        """Forget all steps."""
        self.height = self._first
        self.lag = 0.0
        if self.arrays:
            self.arrays.lags[:] = 0

    def state(self) -> list[float]:
        """Return the height and the lags."""
        return [self.height, self.lag, *(self.arrays.lags.tolist() if self.arrays else ())]

    def load(self, state: Sequence[float]) -> None:
        """Restore them; those of the arrays start anew if there are other arrays."""
        self.height, self.lag, *lags = state
        if self.arrays:
            self.arrays.lags[:] = lags if len(lags) == len(self.arrays.lags) else 0

    def rule(self, seed: int, weight: float) -> Rule:
        """Return the rule of the next step."""
        density, bits, overshoot = self._levels[round(self.height)]
        return Rule(density, 1.0, VALUE_TYPES[int(bits)], seed, overshoot, weight)

    def update(
        self, squares: float, products: float, dots: Array = None, *, may_rise: bool = True
    ) -> bool:
        """Move after a step with ``g . g`` and ``g . (e + g)``; never up if they say nothing.

        `dots` has them for each block, if the level has `arrays`. The result is whether the lag is
        above its target.
        """
        tuning = self._tuning
        max_rise = 0.0
        if squares > 0 and math.isfinite(squares + products):
            lag = self._factor * (products / squares - 1)
            lag = max(-tuning.max_lag, min(lag, tuning.max_lag))
            self.lag += tuning.weight * (lag - self.lag)
            max_rise = tuning.max_move * may_rise
        worst = max(self.lag, self.arrays.update(dots)) if self.arrays else self.lag
        move = tuning.pace * (worst / tuning.target - 1)
        move = max(-tuning.max_move, min(move, max_rise))
        self.height = max(0.0, min(self.height + move, self.top))
        return worst > tuning.target


def levels_for(
    tuning: Tuning, nodes: int, n: int, owned: int, firsts: Sequence[float] = (math.inf, math.inf)
) -> list[Level]:
    """Return those of the stages of a sender of `n` entries, of which `owned` go to all.

    `firsts` are the heights at which they start: without owners, and with them.
    """
    factor = min(nodes, tuning.max_factor)
    if owned == n:
        return [Level(tuning, factor, n, has_owners=False, first=firsts[0])]
    owner_factor = min(nodes, tuning.max_owner_factor)
    return [
        Level(tuning, factor, n - owned, has_owners=True, first=firsts[1]),
        Level(tuning, owner_factor, owned, has_owners=True, first=firsts[1]),
    ]


class TopKSettings(NamedTuple):
    """The density and the bits of the fixed rule, or the constants of the closed loop."""

    density: float  # after the warm-up; with `tuning`, it only sets the number of shards
    values: ValueType
    bits: int | None  # those of `values`, if a caller has named them; with `tuning`, the most
    warmup_steps: int
    overshoot: float
    seed: int
    has_scales: bool
    tuning: Tuning | None = None
    array_tuning: ArrayTuning | None = None
    first_levels: tuple[float, float] = math.inf, math.inf  # as in `levels_for`
    is_capped: bool = False  # whether the levels stop rising once they cost more than quantization

    @classmethod
    def of(cls, top_k: TopK) -> "TopKSettings":
        """Return those of a compressor, which has checked them and filled in the defaults."""
        values = value_encoder(top_k)
        constants = top_k.constants if isinstance(top_k, ScaledTopK) else None
        return cls(
            density=top_k.density,
            values=ValueType.BFLOAT16 if values.type is None else values.type,  # only by nodes
            bits=top_k.bits,
            warmup_steps=top_k.warmup_steps,
            overshoot=top_k.overshoot,
            seed=int(values.seed),
            has_scales=isinstance(top_k, ScaledTopK),
            tuning=None if constants is None else Tuning(**constants),
            array_tuning=None if constants is None else ArrayTuning(),
        )
