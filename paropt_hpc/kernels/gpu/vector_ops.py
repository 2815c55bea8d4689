"""The CUDA kernels of ``reference/vectors.py`` and ``reference/gossip.py``; see `module`.

None of them waits: they order the streams of their arrays by events.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from paropt_hpc.kernels import device
from paropt_hpc.kernels.device import View, view


def pack(arrays: Sequence[Any], vector: Any) -> None:
    """Copy contiguous arrays of any floats to consecutive parts of a vector."""
    _move(device.required().pack, list(map(view, arrays)), view(vector))


def unpack(vector: Any, arrays: Sequence[Any]) -> None:
    """Copy the parts back."""
    _move(device.required().unpack, list(map(view, arrays)), view(vector))


def _move(kernel: Any, arrays: list[View], v: View) -> None:
    pieces = [(one.dtype.char, one.pointer, one.size) for one in arrays]
    with device.joined(v, *arrays):
        move(kernel, pieces, v)


def move(kernel: Any, pieces: Sequence[tuple[str, int, int]], vector: Any) -> None:
    """Run ``pack`` or ``unpack`` for types, addresses and sizes, on the vector's stream alone."""
    v = view(vector)
    workspace = device.workspace(len(pieces) * device.required().PIECE_WORKSPACE, v, v.stream)
    kernel(pieces, v.dtype.char, v.pointer, workspace, v.stream)


def scale(array: Any, factor: float) -> None:
    """Multiply in place; unlike CuPy, this keeps subnormal numbers."""
    weighted_sum(array, array, factor, [], [])


def weighted_sum(
    out: Any, own: Any, own_weight: float, copies: Sequence[Any], weights: Sequence[float]
) -> None:
    """Write ``own_weight * own`` plus the weighted copies, in their order; `out` may be `own`."""
    table = [(_address(copy), 0, weight) for copy, weight in zip(copies, weights, strict=True)]
    with _launch(out, own, None, *copies) as (vectors, stream):
        workspace = _workspace(len(table), out, stream)
        device.required().weighted_sum(vectors, own_weight, table, workspace, stream)


def keep_finite(array: Any) -> None:
    """Set infinities and NaNs to 0."""
    with _launch(array, None, None) as (vectors, stream):
        device.required().keep_finite(vectors, stream)


def gossip_extrapolate(params: Any, velocity: Any, momentum: float) -> None:
    """Decay the velocity, and add it."""
    with _launch(params, None, velocity) as (vectors, stream):
        device.required().gossip_extrapolate(vectors, momentum, stream)


def gossip_publish(
    params: Any,
    copy: Any,
    share: float,
    bits: int,
    message: Any,
    velocity: Any,
    momentum: float,
    counts: Any,
) -> None:
    """Write the message, and two int64: how many parameters are not finite, and how many NaN."""
    with _launch(params, copy, velocity, message, counts) as (vectors, stream):
        outputs = _address(message), _address(counts)
        device.required().gossip_publish(vectors, momentum, share, bits, *outputs, stream)


def gossip_pull(
    params: Any,
    own: Any,
    bits: int,
    neighbors: Sequence[Any],
    velocity: Any,
    retention: float = 1.0,
) -> None:
    """Move toward each neighbor's (copy, message, weight); with `bits`, all have a message."""
    table = [(_address(copy), _address(message), weight) for copy, message, weight in neighbors]
    arrays = (array for neighbor in neighbors for array in neighbor[:2])
    with _launch(params, own, velocity, *arrays) as (vectors, stream):
        workspace = _workspace(len(table), params, stream)
        device.required().gossip_pull(vectors, bits, table, retention, workspace, stream)


def gossip_track(state: Any, factors: Any, gradient: Any, result: Any, sends: bool) -> None:
    """Take in the messages if there is a `result`, and then write this rank's if it `sends`."""
    cuda, members = device.required(), state.members
    vectors = state.at, state.offset, state.smooth, state.update, state.velocity, gradient, result
    table = [(*map(_address, one[:3]), one.weight) for one in members]
    arrays = result, gradient, *vectors[:5], *(array for one in members for array in one[:3])
    near, *views = (view(one) for one in arrays if one is not None)
    with device.joined(near, *views) as stream:
        workspace = device.workspace(len(table) * cuda.MEMBER_WORKSPACE, near, stream)
        head = near.dtype.char, list(map(_address, vectors)), state.n, state.bits
        cuda.gossip_track(*head, table, factors, sends, workspace, stream)


def gossip_settle(params: Any, at: Any, update: Any, inverse: float) -> None:
    """Add the mixing, and take back the delay of the smoothing."""
    with _launch(params, at, update) as (vectors, stream):
        device.required().gossip_settle(vectors, inverse, stream)


@contextmanager
def _launch(params: Any, own: Any, velocity: Any, *others: Any) -> Iterator[tuple[Any, int]]:
    """Yield the vectors as the bindings take them, and the stream."""
    p, *views = (view(one) for one in (params, own, velocity, *others) if one is not None)
    with device.joined(p, *views) as stream:
        yield (p.dtype.char, p.pointer, _address(own), _address(velocity), p.size), stream


def _workspace(degree: int, near: Any, stream: int) -> int:
    size = degree * device.required().NEIGHBOR_WORKSPACE
    return device.workspace(size, view(near), stream) if size else 0


def _address(array: Any) -> int:
    return 0 if array is None else view(array).pointer
