"""The scheme "bounded" on GPUs, bitwise as on the host; only the fields of messages reach it."""

from collections.abc import Sequence
from typing import Any

import numpy as np

from paropt_hpc.errors import MessageError
from paropt_hpc.exchange import _bounded
from paropt_hpc.exchange._sparse_device import MessageStep
from paropt_hpc.exchange.exchange import Span
from paropt_hpc.kernels import _cuda_vectors, device
from paropt_hpc.kernels._cuda_deferred import Deferred, Message, Work
from paropt_hpc.kernels._topk_message import Rule, unit_for
from paropt_hpc.kernels.arrays import Array, namespace


def own_message(
    step: MessageStep,
    sender: _bounded.Sender,
    top_k: Any,
    gradient: Array,
    peers: Sequence[int],
    span: Span,
) -> Message | None:
    """Do what `Sender.to_owners` and `to_all` do; collective over the `peers`, one on each node.

    Without peers this rank sends nothing. The result is also None if it has got a damaged message,
    which all ranks then refuse.
    """
    gpu, rule, ranges = step.gpu, sender.rule(), sender.ranges
    top_k.nonfinite = 0
    top_k.steps += 1

    def encode(owner: int) -> Work[Message]:
        where, own_rule = ranges[owner], rule._replace(seed=rule.seed + owner)
        message, nonfinite = yield from _encode(
            gpu, gradient[where], top_k.residual[where], own_rule
        )
        top_k.nonfinite += nonfinite
        return message

    if not peers:
        return None
    others = [owner for owner in range(len(ranges)) if owner != sender.owned]
    with span("compress"):
        parts = gpu.run(map(encode, others))
    arrived = step.swap([peers[owner] for owner in others], parts)
    owned = top_k.residual[ranges[sender.owned]]
    works: list[Work[Any]] = [gpu.add(message, owned, 1.0) for message in arrived]
    try:
        with span("compress"):
            *are_valid, message = gpu.run([*works, encode(sender.owned)])
    except MessageError:
        return None
    return message if all(are_valid) else None


def _encode(
    gpu: Deferred, gradient: Array, residual: Array, rule: Rule
) -> Work[tuple[Message, int]]:
    """As `_topk_message.encode`, with two waits."""
    xp, n, is_wide = namespace(residual), len(residual), residual.dtype == np.float64
    indices, values, nonfinite = gpu.select(gradient, rule.count(n), residual)
    if is_wide and len(values):
        largest = gpu.read(xp.where(xp.isfinite(values), abs(values), 0).max())
    else:
        largest = np.zeros(())
    indices, values = yield from gpu.without_zeros(indices, values)
    unit, k = unit_for(float(largest)) if is_wide else 1.0, len(values)
    scaled, lost = gpu.empty(k, values.dtype), gpu.empty(k, np.float32)
    device.clear(scaled)
    device.clear(lost)
    _cuda_vectors.weighted_sum(scaled, scaled, 1.0, [values], [rule.overshoot / unit])
    codes = gpu.quantize(sent := gpu.converted(scaled, np.float32), lost, rule.values, rule.seed)
    errors = [gpu.converted(one, values.dtype) for one in (sent, lost)]
    _cuda_vectors.weighted_sum(values, values, 1.0, errors, [-unit, unit])
    _cuda_vectors.keep_finite(values)
    gpu.scatter_add(residual, indices, values, 1.0)  # exact: the residual is 0 there
    if nonfinite:
        _cuda_vectors.keep_finite(residual)
    message = yield from gpu.encode(indices, codes, rule.values, n)
    return message._replace(unit=unit * is_wide), int(nonfinite)
