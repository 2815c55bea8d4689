"""The passes of gossip that tracks the gradients; `paropt_hpc.gossip.tracked` has the rule.

A message has two records of `paropt_hpc.kernels.few_bits` for each row: the change of the sender's
copy, as in `paropt_hpc.kernels.gossip`, and its gradient plus offset, without a residual. With 0
bits it has their exact values instead, and the last row is not filled up.

With one neighbor, the passes move about 100 bytes for each entry of float32, three times as many as
plain mixing: 8 to keep the parameters, 4 to check the gradient, 23 to send, 48 to receive, and 20
in the second call. A step also encodes two vectors and decodes three, where plain mixing does each
once. So it is hardly faster while its state fits in the cache.

The vectors are float32 or float64, on the host or on a GPU. None can take 16 bits: a rounded update
or velocity moves the mean of the nodes' parameters, and rounded gradients move the optimum.
"""

from typing import NamedTuple

from paropt_hpc.kernels import few_bits
from paropt_hpc.kernels.array_list import Vector
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.device import is_device
from paropt_hpc.kernels.memory import memory_of


class Member(NamedTuple):
    """What a rank keeps for itself or for a neighbor."""

    copy: Array  # of the parameters
    square: Array  # of the quantizer; empty with 0 bits
    message: Array
    weight: float


class State(NamedTuple):
    """The vectors of a rank, which have `n` entries and are filled up to whole rows."""

    n: int
    bits: int
    at: Array  # the parameters of the gradient
    offset: Array
    smooth: Array  # the last result
    update: Array  # the optimizer's last one; between the two passes, what `settle` adds
    velocity: Array
    members: list[Member]  # this rank's comes first


class Factors(NamedTuple):
    """The numbers of a step."""

    gain: float  # on the weights, for the gradients
    pull: float  # and for the parameters
    momentum: float
    leak: float
    smoothing: float
    inverse: float  # smoothing / (1 - smoothing)
    rate: float  # of `few_bits.decode`
    surge: float


def message_bytes(n: int, bits: int, itemsize: int) -> int:
    """Return the size of a message."""
    return 2 * (few_bits.nbytes(n, bits) if bits else n * itemsize)


def track(
    state: State, factors: Factors, gradient: Vector | None, result: Vector | None, *, sends: bool
) -> None:
    """Take in the messages if there is a `result`, and then write this rank's if it `sends`.

    If it does both, the message has the parameters with the mixing that `settle` will add. Without
    a `gradient`, the last result less the offset stands in for it. The two may be one vector.
    On a GPU, a gradient of NaN counts as none, so that the host need not know.
    """
    arguments = (state, factors, gradient, result, sends, True)[: 5 + is_device(state.at)]
    memory_of(state.at).kernels().gossip_track(*arguments)


def settle(state: State, params: Vector, inverse: float) -> None:
    """Add the mixing to a vector or a plain list, and take back the delay of the smoothing."""
    memory_of(state.at).kernels().gossip_settle(params, state.at, state.update, inverse)
