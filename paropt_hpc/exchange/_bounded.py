"""The scheme "bounded" without communication: which messages a rank makes, and how they add up.

Up to four nodes gather each other's messages. With more, that would send too much. Each node then
owns a range of the vector, and gets the others' messages for it. It adds them to its residual,
selects from that again, and sends the result to all: the two passes of error feedback of
DoubleSqueeze [1]_. Both take three times the density, which costs five nodes about the bytes of
gathering. Entries wait twice, but a third as long.

References
----------
.. [1] H. Tang et al., "DoubleSqueeze: parallel stochastic gradient descent with double-pass
   error-compensated compression", ICML 2019.
"""

import math
from collections.abc import Sequence

from paropt_hpc.compress import TopK
from paropt_hpc.compress.compressor import value_encoder
from paropt_hpc.exchange.owners import ranges_of
from paropt_hpc.kernels import _topk_message, topk
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.memory import memory_of

MAX_GATHERING_NODES = 4
OWNERS_FACTOR = 3  # on the density

_MIN_SELECTED = 1024  # entries of a message, beside which its header costs little
_STRIDE = 0x9E3779B1  # between the seeds of different steps and ranks


def message_density(density: float, nodes: int) -> float:
    """Return the density of each message on so many nodes."""
    return density if nodes <= MAX_GATHERING_NODES else min(1.0, OWNERS_FACTOR * density)


def ranges_for(n: int, nodes: int) -> list[slice]:
    """Return the ranges of a share that have a message each."""
    return ranges_of(n, 1 if nodes <= MAX_GATHERING_NODES else nodes)


def share_count(n: int, density: float, nodes: int, most: int) -> int:
    """Return how many ranks of a node send a share of the vector, if all nodes have `most`."""
    selected = message_density(density, nodes) * ranges_for(n, nodes)[0].stop
    return max(1, min(most, int(selected // _MIN_SELECTED)))


def link_bits(density: float, bits: int, sizes: Sequence[int]) -> tuple[float, float]:
    """Estimate the bits per entry that leave the largest of some nodes: by ranks, and by nodes."""

    def sent(senders: int, here: int) -> float:
        share = message_density(density, senders)
        message = share * (bits + 1 / 8 + math.log2(math.e / share))  # value, scale and index
        if senders <= MAX_GATHERING_NODES:
            return here * (len(sizes) - 1) * message
        return here * (senders - here + len(sizes) - 1) * message / senders

    return sent(sum(sizes), max(sizes)), sent(len(sizes), 1)


class Sender:
    """The messages of one rank, from a compressor whose residual covers the rank's share.

    Attributes
    ----------
    owned : int
        The number of the range whose message goes to all ranks. Those of the others go to their
        owners.
    """

    def __init__(self, top_k: TopK, rank: int, node: int, nodes: int) -> None:
        self._top_k, self._rank, self._nodes = top_k, rank, nodes
        self._values = value_encoder(top_k)
        self.ranges = ranges_for(top_k.residual.size, nodes)
        self.owned = node % len(self.ranges)
        self._hints = [topk.Hint() for _ in self.ranges]

    def rule(self) -> _topk_message.Rule:
        """Return the rule of the compressor's next step."""
        top_k, values = self._top_k, self._values
        assert values.type is not None
        density = message_density(top_k.density_at(top_k.steps), self._nodes)
        # This overshoot leaves no delay. More, as in a dense warm-up, would only amplify noise.
        overshoot = min(top_k.overshoot, 2 / (1 + density))
        seed = ((int(values.seed) * _STRIDE + top_k.steps) * _STRIDE + self._rank) * _STRIDE
        return _topk_message.Rule(density, overshoot, values.type, seed % 2**63)

    def to_owners(self, gradient: Array) -> dict[int, Array]:
        """Begin a step; return the message for each other owner."""
        self._top_k.nonfinite = 0
        others = (owner for owner in range(len(self.ranges)) if owner != self.owned)
        return {owner: self._encode(gradient, owner) for owner in others}

    def to_all(self, gradient: Array, arrived: Sequence[Array]) -> Array:
        """End the step; return the message of the owned range, with what has arrived for it."""
        for message in arrived:
            _topk_message.decode_add(message, self._top_k.residual[self.ranges[self.owned]])
        own = self._encode(gradient, self.owned)
        self._top_k.steps += 1
        return own

    def _encode(self, gradient: Array, owner: int) -> Array:
        where, rule = self.ranges[owner], self.rule()
        message, nonfinite = _topk_message.encode(
            gradient[where],
            self._top_k.residual[where],
            rule._replace(seed=rule.seed + owner),
            self._hints[owner],
        )
        self._top_k.nonfinite += nonfinite
        return message


def write_mean(messages: Sequence[Array], share: Array, ranks: int) -> None:
    """Overwrite a share with the mean over all ranks, from what each node has sent to all."""
    memory_of(share).clear(share)
    ranges = ranges_for(len(share), len(messages))
    for node, message in enumerate(messages):
        _topk_message.decode_add(message, share[ranges[node % len(ranges)]], 1 / ranks)
