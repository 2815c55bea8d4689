"""Gossip on reference vectors of the parameters that quantized differences update.

A message has the format of `paropt_hpc.kernels.few_bits`, with a second moment of 0 and rounding to
nearest. It needs no residual, since its error stays in the next difference. Sender and receivers
add the same decoded values, so that their reference vectors are bitwise identical. Values that are
not finite are left out, and counted: they would stay in a reference vector for ever.

All vectors are on the host, and either float32 or float64. For a GPU, `gpu.module` has the same.
"""

from collections.abc import Sequence

from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.backend import fast_path
from paropt_hpc.kernels.reference import gossip as reference


def extrapolate(params: Array, velocity: Array, momentum: float) -> None:
    """Multiply `velocity` by `momentum`, and add it to `params`."""
    kernels = fast_path(params, velocity) or reference
    kernels.gossip_extrapolate(params, velocity, momentum)


def publish(
    params: Array,
    copy: Array,
    share: float,
    bits: int,
    message: Array,
    *,
    velocity: Array | None = None,
    momentum: float = 0.0,
) -> int:
    """Write the message of ``share * (params - copy)``, and add its decoded values to `copy`.

    With 0 bits there is no message, and the exact values are added. With a `velocity`, the same
    pass first does `extrapolate`. Returns the number of parameters that are not finite.
    """
    kernels = fast_path(params, copy) or reference
    return int(kernels.gossip_publish(params, copy, share, bits, message, velocity, momentum))


def pull(
    params: Array,
    own: Array,
    bits: int,
    neighbors: Sequence[tuple[Array, Array | None, float]],
    velocity: Array | None = None,
    retention: float = 1.0,
) -> None:
    """Add ``weight * (copy - own)`` to `params` for each neighbor's (copy, message, weight).

    A message that is not None is first added to the reference vector. `params` may be `own` itself.
    A `velocity` gains `retention` times the sum of the moves. With a retention of 1, a NaN in a
    reference vector then reaches `params` and clears the velocity. Otherwise both ends leave out
    that edge, so that the velocities still sum to zero, as exact diffusion needs.
    """
    kernels = fast_path(params, own) or reference
    kernels.gossip_pull(params, own, bits, neighbors, velocity, retention)
