"""The reference of `paropt_hpc.kernels.gradient_tracking`, whose results are binding."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.kernels.reference import few_bits
from paropt_hpc.kernels.reference.few_bits import ROW
from paropt_hpc.kernels.reference.gossip import add_change, gossip_publish, or_zero

_Array = NDArray[Any]


@np.errstate(all="ignore")
def gossip_track(
    state: Any, factors: Any, gradient: _Array | None, result: _Array | None, sends: bool
) -> None:
    """Take in the messages if there is a `result`, and then write this rank's if it `sends`."""
    n, params = state.n, state.at
    own = np.zeros_like(params)
    own[:n] = (state.smooth - state.offset)[:n] if gradient is None else gradient
    if result is not None and n:
        params = params + _receive(state, factors, own)
        result[:] = state.smooth[:n]
    if sends and n:
        _send(state, params, own + state.offset)


@np.errstate(all="ignore")
def gossip_settle(params: _Array, at: _Array, update: _Array, inverse: float) -> None:
    """Add the mixing, and take back the delay of the smoothing."""
    step = or_zero(params - at[: params.size])
    params += inverse * step + update[: params.size]
    update[: params.size] = step


def halves(n: int, bits: int, itemsize: int) -> NDArray[np.bool_]:
    """Return which bytes of a message belong to the changes; any trailer is left out."""
    counts = np.diff(np.minimum(np.arange(0, n + ROW, ROW), n))
    lengths = np.full_like(counts, few_bits.record_bytes(bits)) if bits else counts * itemsize
    return np.tile([True, False], len(counts)).repeat(lengths.repeat(2))


def _receive(state: Any, factors: Any, gradient: _Array) -> _Array:
    """Return what the mixing will add to the parameters."""
    own, *neighbors = state.members
    ours = _shifted(state, own, factors)
    pulls, moves = np.zeros((2, gradient.size), gradient.dtype)
    for other in neighbors:
        if state.bits:
            add_change(_records(state, other)[0], state.bits, other.copy)
        else:
            other.copy[: state.n] += _records(state, other)[0].view(gradient.dtype)
        pulls += other.weight * (other.copy - own.copy)
        moves += or_zero(other.weight * (_shifted(state, other, factors) - ours))
    moved = state.offset + factors.gain * moves
    kept = factors.smoothing
    state.smooth[:] = _normal(kept * state.smooth + (1 - kept) * (gradient + moved))
    state.offset[:] = _normal(factors.leak * moved)
    toward = or_zero(factors.pull * pulls)
    state.velocity[:] = _normal(factors.momentum * (state.velocity + toward))
    drift = toward + state.velocity
    state.update[:] = drift - factors.inverse * state.update
    return drift


def _send(state: Any, params: _Array, shifted: _Array) -> None:
    own, bits, n = state.members[0], state.bits, state.n
    first, second = _records(state, own)
    if bits:
        gossip_publish(params, own.copy, 1.0, bits, first, None, 0.0)
        few_bits.few_bits_encode([shifted], None, own.square, bits, second)
    else:
        own.copy[:] += (change := or_zero(params - own.copy))
        first, second = change[:n].view(np.uint8), shifted[:n].view(np.uint8)
    is_first = halves(n, bits, params.itemsize)
    records = own.message[: is_first.size]
    records[is_first], records[~is_first] = first, second


def _records(state: Any, member: Any) -> tuple[_Array, _Array]:
    is_first = halves(state.n, state.bits, state.at.itemsize)
    records = member.message[: is_first.size]
    return records[is_first], records[~is_first]


def _shifted(state: Any, member: Any, factors: Any) -> _Array:
    values, records = np.zeros_like(state.at), _records(state, member)[1]
    if state.bits:
        arguments = member.square, state.bits, factors.rate, [values], factors.surge
        few_bits.few_bits_decode(records, *arguments)
    else:
        values[: state.n] = records.view(values.dtype)
    return values


def _normal(values: _Array) -> _Array:
    """Subnormal numbers are slow, and one that is not finite would stay in the state for ever."""
    return np.where(abs(values) < np.finfo(values.dtype).tiny, 0, or_zero(values))
