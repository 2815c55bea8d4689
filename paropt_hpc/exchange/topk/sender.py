"""The rule, without communication: which messages a rank makes, and how they add up.

Up to four nodes gather each other's messages. With more, that would send too much. Each node then
owns a range of the vector, and gets the others' messages for it. It adds them to its residual,
selects from that again, and sends the result to all: the two passes of error feedback of
DoubleSqueeze [1]_. Both take three times the density, which costs five nodes about the bytes of
gathering. An entry passes through two residuals, but the tripled density cuts each delay to a
third. With scales, the factor is 3.75. That is the fixed rule; `levels` has the closed loop.

- The sender divides each block of an array by a scale before it selects. If r is the block's
  running RMS over that of all blocks, the scale is the smaller of √r and 3r. The square root
  approximates Adam's scaling. The bound 3r keeps blocks with tiny gradients from starving.
- It adds at most a tenth of the threshold to each magnitude, and the residual takes the excess
  back. This *overshoot* anticipates the next gradients. At a fixed density it is 0.35 to 0.7 times
  the threshold. That helps SGD, but inflates Adam's second moment, which can halve its effective
  rate. In ``Sparse`` with ``TopK``, values are multiplied by 1.5 instead, which amplifies
  oscillations.
- The indices travel as a bitmap where that makes a message of scattered entries at most a tenth
  longer than Rice codes do. Vector instructions can then use the bitmap as a mask to pack and
  unpack the values.

References
----------
.. [1] H. Tang et al., "DoubleSqueeze: parallel stochastic gradient descent with double-pass
   error-compensated compression", ICML 2019.
"""

import math
import zlib
from collections.abc import Sequence
from typing import Any

import numpy as np

from paropt_hpc.compress.topk import warmup_density
from paropt_hpc.exchange.reduce_scatter import ranges_of
from paropt_hpc.exchange.topk import density_control
from paropt_hpc.exchange.topk.density_control import ArrayLags, ArrayTuning, TopKSettings
from paropt_hpc.exchange.topk.send_log import SendLog
from paropt_hpc.exchange.transient_state import LEVELS
from paropt_hpc.kernels import topk, topk_message
from paropt_hpc.kernels.arrays import Array, like, namespace
from paropt_hpc.kernels.topk_scales import BLOCK, Blocks, borders_of

MAX_GATHERING_NODES = 4
OWNERS_FACTOR = 3  # on the density
TO_OWNERS, TO_ALL = range(2)  # the stages of a step; only one with owners has the first

_MIN_SELECTED = 1024  # entries of a message, beside which its header costs little
_STRIDE = 0x9E3779B1  # between the seeds of different steps and ranks
# A factor triples the oscillation of an entry that is sent in every step. A share of the threshold
# leaves such large entries nearly alone. The overshoot grows with the number of senders, since the
# mean divides it. With two stages it is applied twice.
_OVERSHOOT_PER_NODE = 0.175
_OWNERS_OVERSHOOT = 0.55
SCALED_OWNERS_FACTOR = 3.75  # the shorter delay keeps that stable
_MIN_WEIGHT = 0.02  # of a step in the running mean squares
# A state has this text.
SCALED_RULE = f"blocks of {BLOCK}, overshoots of {_OVERSHOOT_PER_NODE} and {_OWNERS_OVERSHOOT}"


def message_density(density: float, nodes: int, factor: float = OWNERS_FACTOR) -> float:
    """Return the density of each message on so many nodes."""
    return density if nodes <= MAX_GATHERING_NODES else min(1.0, factor * density)


def ranges_for(n: int, nodes: int) -> list[slice]:
    """Return the ranges of a shard that have a message each."""
    return ranges_of(n, 1 if nodes <= MAX_GATHERING_NODES else nodes)


def shard_count(n: int, density: float, nodes: int, most: int) -> int:
    """Return how many ranks of a node send a shard of the vector, if all nodes have `most`."""
    selected = message_density(density, nodes) * ranges_for(n, nodes)[0].stop
    return max(1, min(most, int(selected // _MIN_SELECTED)))


def link_bits(density: float, bits: int, sizes: Sequence[int]) -> tuple[float, float]:
    """Estimate the bits per entry that leave the largest of some nodes: by ranks, and by nodes."""

    def sent(senders: int, here: int) -> float:
        shard = message_density(density, senders)
        message = shard * (bits + 1 / 8 + math.log2(math.e / shard))  # value, scale and index
        if senders <= MAX_GATHERING_NODES:
            return here * (len(sizes) - 1) * message
        return here * (senders - here + len(sizes) - 1) * message / senders

    return sent(sum(sizes), max(sizes)), sent(len(sizes), 1)


class Scales:
    """The blocks of a vector of arrays with these sizes, and the mean squares of a rank's shard.

    Attributes
    ----------
    borders : ndarray
        Of the blocks of all shares. No block crosses the border of a range or an array.
    overshoot : float
        The share of the threshold that is added to the magnitudes, given the ranks of each node.
    """

    def __init__(
        self, sizes: Sequence[int], shards: Sequence[slice], own: slice, ranks: list[int], xp: Any
    ) -> None:
        nodes, dilution = len(ranks), max(2, sum(ranks) / max(ranks))
        self.overshoot = (
            _OVERSHOOT_PER_NODE * dilution if nodes <= MAX_GATHERING_NODES else _OWNERS_OVERSHOOT
        )
        ranges = [
            slice(shard.start + one.start, shard.start + one.stop)
            for shard in shards
            for one in ranges_for(shard.stop - shard.start, nodes)
        ]
        self.borders = borders_of(ranges, sizes)
        self._own = borders_in(self.borders, own)
        self._arrays = np.cumsum(sizes).searchsorted(own.start + self._own[:-1], "right")
        self._checksum = zlib.crc32(self._own + own.start, nodes)
        self.mean_squares = xp.zeros(len(self._own) - 1, np.float64)

    def blocks(self, where: slice, dots: Array = None) -> Blocks:
        """Return the blocks of a range of the shard, with their part of all blocks' `dots`."""
        own = slice(*self._own.searchsorted([where.start, where.stop]))
        dots = None if dots is None else dots[own]
        return Blocks(borders_in(self._own, where), self.mean_squares[own], dots)

    def lags_of(self, ranges: list[slice], tuning: ArrayTuning, factor: float) -> ArrayLags | None:
        """Return a measure for each array in these ranges of the shard, if there are several."""
        ends = (self._own.searchsorted([one.start, one.stop]) for one in ranges)
        blocks = np.concatenate([np.arange(*pair) for pair in ends])
        arrays = self._arrays[blocks]
        if not arrays.size or arrays[0] == arrays[-1]:
            return None
        lengths = np.diff(self._own)[blocks]
        return ArrayLags(tuning, factor, blocks, arrays, lengths)

    def state_dict(self) -> dict[str, Any]:
        """Return the state, without copies."""
        return {"mean_square": self.mean_squares, "blocks": self._checksum}

    def load_state_dict(self, state: dict[str, Any]) -> bool:
        """Return whether a state has these blocks. If not, the next gradient gives estimates."""
        fits = "mean_square" in state and state.get("blocks") == self._checksum
        self.mean_squares[:] = like(state["mean_square"], self.mean_squares) if fits else 0
        return fits


def borders_in(borders: Array | None, where: slice) -> Array:
    """Return the borders of the blocks in a range, from its start; None without blocks."""
    if borders is None:
        return None
    first, last = borders.searchsorted([where.start, where.stop])
    return borders[first : last + 1] - where.start


class Sender:
    """The messages of one rank, and the `residual` of its shard.

    Attributes
    ----------
    steps : int
        The gradients so far.
    nonfinite : int
        The entries of the last one that were not finite.
    last_bytes : float
        What it has sent for the last one, with a closed loop.
    is_held : bool
        Whether only the cap of the settings has then kept a level from rising.
    owned : int
        The number of the range whose message goes to all ranks. Those of the others go to their
        owners.
    levels : list of Level
        One for each stage that it has, or none if the density is fixed.
    totals : ndarray
        For each stage of the present step, the `topk_message.TOTALS`.
    block_dots : array or None
        Both dot products of each scaled block in the last step, if the lags of arrays count.
    log : SendLog or None
        What it has sent, with scales.
    """

    def __init__(
        self,
        settings: TopKSettings,
        residual: Array,
        rank: int,
        node: int,
        nodes: int,
        scales: Scales | None = None,
    ) -> None:
        self.settings = settings
        self.residual = residual
        self.scales = scales
        self.steps = 0
        self.nonfinite = 0
        self.last_bytes = 0.0
        self.is_held = False
        self._draws = 0  # a state has it for the compressors that can load it too
        self._rank = rank
        self._nodes = nodes
        self.ranges = ranges_for(residual.size, nodes)
        self.owned = node % len(self.ranges)
        self._hints = [topk.Hint() for _ in self.ranges]
        self.totals = np.zeros((2, topk_message.TOTALS))
        n = residual.size
        owned = self.ranges[self.owned].stop - self.ranges[self.owned].start
        self.levels = []
        if settings.tuning:
            self.levels = density_control.levels_for(
                settings.tuning, nodes, n, owned, settings.first_levels
            )
        self.log = SendLog(n, owned, nodes) if scales and n else None
        self.block_dots = None
        if scales and self.levels and settings.array_tuning:
            self._measure_arrays(scales, settings.array_tuning)

    def _measure_arrays(self, scales: Scales, tuning: ArrayTuning) -> None:
        others = [one for number, one in enumerate(self.ranges) if number != self.owned]
        stages = [others, [self.ranges[self.owned]]][-len(self.levels) :]
        for level, ranges in zip(self.levels, stages, strict=True):
            level.arrays = scales.lags_of(ranges, tuning, level.factor)
        if any(level.arrays for level in self.levels):
            self.block_dots = namespace(self.residual).zeros((len(scales.mean_squares), 2))

    def rules(self) -> tuple[topk_message.Rule, ...]:
        """Return the rule of each stage of the next step."""
        settings = self.settings
        seed = ((settings.seed * _STRIDE + self.steps) * _STRIDE + self._rank) * _STRIDE
        seed %= 2**63
        weight = max(_MIN_WEIGHT, 1 / (self.steps + 1)) if self.scales else 0.0
        if self.levels:
            last = self.levels[-1].rule(seed, weight)
            return self.levels[0].rule(seed, weight) if len(self.levels) > 1 else last, last
        density = settings.density
        if self.steps < settings.warmup_steps:
            density = warmup_density(density, settings.warmup_steps, self.steps)
        factor = SCALED_OWNERS_FACTOR if self.scales else OWNERS_FACTOR
        density = message_density(density, self._nodes, factor)
        # This overshoot leaves no delay. More, as in a dense warm-up, would only amplify noise.
        most = 2 / (1 + density)
        push = min(self.scales.overshoot, most - 1) if self.scales else 0.0
        overshoot = min(settings.overshoot, most)
        rule = topk_message.Rule(density, overshoot, settings.values, seed, push, weight)
        return rule, rule

    def begin_step(self) -> None:
        """Clear what the messages of a step add up."""
        self.nonfinite = 0
        self.totals[:] = 0

    def end_step(self, rules: Sequence[topk_message.Rule]) -> None:
        """Count a step with these rules, and move the levels by its `totals`."""
        self.steps += 1
        if self.log is None:
            return
        self.log.steps.append(
            (rules[TO_OWNERS].values, rules[TO_ALL].values, self.totals.tobytes())
        )
        if not self.levels:
            return
        totals = self.totals.tolist()
        self.last_bytes = totals[TO_OWNERS][-1] + (self._nodes - 1) * totals[TO_ALL][-1]
        may_rise = not self.settings.is_capped or self.last_bytes <= self.log.quantized_bytes
        self.is_held = False
        for stage in range(-len(self.levels), 0):
            squares, products, _, _ = totals[stage]
            lags = self.levels[stage].update(squares, products, self.block_dots, may_rise=may_rise)
            self.is_held |= lags and not may_rise

    def to_owners(self, gradient: Array) -> dict[int, Array]:
        """Begin a step; return the message for each other owner."""
        self.begin_step()
        others = (owner for owner in range(len(self.ranges)) if owner != self.owned)
        return {owner: self._encode(gradient[self.ranges[owner]], owner) for owner in others}

    def to_all(self, gradient: Array, arrived: Sequence[Array]) -> Array:
        """End the step; return the message of the owned range, with what has arrived for it."""
        where = self.ranges[self.owned]
        gradient, collected, borders = gradient[where], self.residual[where], None
        if self.scales:  # they must see what arrives: the owner's own gradient may be 0
            gradient = collected = gradient.copy()
            borders = self.scales.blocks(where).borders
        for message in arrived:
            topk_message.decode_add(message, collected, 1.0, borders)
        own = self._encode(gradient, self.owned)
        self.end_step(self.rules())
        return own

    def state_dict(self) -> dict[str, Any]:
        """Return the counters and the residual, without a copy, as a `TopK` does."""
        return {"draws": self._draws, "steps": self.steps, "residual": self.residual}

    def load_counters(self, state: dict[str, Any]) -> None:
        """Restore the counters."""
        self._draws = int(state["draws"])
        self.steps = int(state["steps"])

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore both; a run that has sent whole gradients has no residual."""
        self.load_counters(state)
        self.residual[:] = state.get("residual", 0)

    def estimates(self) -> dict[str, Any]:
        """Return what it has learned of the gradients: the scales, without copies, and levels."""
        state: dict[str, Any] = {"scales": self.scales.state_dict()} if self.scales else {}
        if self.levels:
            state[LEVELS] = [one.state() for one in self.levels]
        return state

    def load_estimates(self, state: dict[str, Any]) -> None:
        """Restore them. They start anew if the state is for other blocks or nodes."""
        fits = self.scales and self.scales.load_state_dict(state.get("scales", {}))
        for stage, level in enumerate(self.levels):
            if fits and LEVELS in state:
                level.load(state[LEVELS][stage])
            else:
                level.restart()

    def _encode(self, gradient: Array, owner: int) -> Array:
        stage = TO_ALL if owner == self.owned else TO_OWNERS
        where, rule = self.ranges[owner], self.rules()[stage]
        given = gradient, self.residual[where], rule._replace(seed=rule.seed + owner)
        if self.scales:
            blocks = self.scales.blocks(where, self.block_dots)
            totals = self.totals[stage] if self.log else None  # an empty shard is not sent
            message, nonfinite = topk_message.encode_scaled(*given, blocks, totals)
        else:
            message, nonfinite = topk_message.encode(*given, self._hints[owner])
        self.nonfinite += nonfinite
        return message


def write_mean(messages: Sequence[Array], shard: Array, ranks: int, borders: Array = None) -> None:
    """Overwrite a share with the mean over all ranks, from what each node has sent to all."""
    shard[:] = 0
    ranges = ranges_for(len(shard), len(messages))
    for node, message in enumerate(messages):
        where = ranges[node % len(ranges)]
        topk_message.decode_add(message, shard[where], 1 / ranks, borders_in(borders, where))
