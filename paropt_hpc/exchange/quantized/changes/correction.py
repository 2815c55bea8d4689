"""The exact mean of a step that the references have already taken, and may have taken in place."""

import numpy as np

from paropt_hpc.compress._arithmetic import add, scale
from paropt_hpc.exchange.owners import Peers, cut, ranges_of
from paropt_hpc.exchange.quantized.changes.copies import ReferenceVectors
from paropt_hpc.exchange.quantized.values import SURGE
from paropt_hpc.kernels import _changes
from paropt_hpc.kernels.arrays import Array, namespace
from paropt_hpc.kernels.few_bits import ROW
from paropt_hpc.kernels.reference.changes import BLOCK, Senders, largest_peak, widen

_PARTS = 8  # of a shard, so that the scratch memory is small beside it
_MOST_OF_ENTRY = 1 - 2**-9  # that an error takes away from a positive one
_MIN_PART = 1 << 16  # entries
# A block goes on from the last mean if it has about the same direction, and has not shrunk.
_MIN_COSINE = 0.9
_MIN_NORM = 1 / 3


def recovered_source(references: ReferenceVectors, square: Array) -> Array:
    """Return the shard that an open step has encoded, as its message plus its error.

    That misses a five-hundredth of the error in float32, and all of it in a block with a spike.
    """
    xp = namespace(square)
    copy = references.state_dict()["copy"]
    step = references.uncommitted()
    source = references.spare_shard()
    senders = Senders(step["sent"], copy[:0], copy, 0)
    _changes.decode(senders, square, 0.0, SURGE, xp.empty_like(square), source)
    for part in _parts_of(source):
        lines = source[part].reshape(-1, BLOCK)
        errors = widen(step["new error"][part]).reshape(-1, BLOCK)
        # A block that rests has kept an older error.
        errors = xp.where((lines != 0).any(axis=1, keepdims=True), errors, 0)
        # The message keeps a block without negative entries so, but the error may reach below zero.
        is_unsigned = (lines >= 0).all(axis=1, keepdims=True)
        errors = xp.where(is_unsigned & (errors <= -lines), -_MOST_OF_ENTRY * lines, errors)
        add(source[part], errors.ravel())
    return source


def repeat(references: ReferenceVectors, peers: Peers, shard: Array, *, has_errors: bool) -> None:
    """Replace the shard of an open step by its exact mean; collective over the peers.

    Parameters that go on from the last mean still lack that mean's error, which is large if the
    jump was noticed late. So the step leaves that error, unless the shard `has_errors` added.
    """
    xp = namespace(shard)
    lines = shard.reshape(-1, BLOCK)
    is_delivered = lines.any(axis=1) if has_errors else xp.zeros(len(lines), bool)
    _average_in_place(peers, shard)
    goes_on = xp.concatenate(
        [_goes_on(references.last_mean(at), shard[at]) for at in _parts_of(shard)]
    )
    goes_on &= references.keeps_errors
    references.keep_old_errors(goes_on & ~is_delivered, goes_on)


@np.errstate(all="ignore")
def _goes_on(old: Array, new: Array) -> Array:
    """Return a flag for each block."""

    def dots(first: Array, second: Array) -> Array:
        return (first * second).reshape(-1, BLOCK).sum(axis=1)

    before, now = (namespace(one).sqrt(dots(one, one)) for one in (old, new))
    return (dots(old, new) > _MIN_COSINE * before * now) & (now > _MIN_NORM * before)


@np.errstate(all="ignore")
def _average_in_place(peers: Peers, shard: Array) -> None:
    """Replace whole rows by their mean, with the blocks of NaN that a step has; collective."""
    xp = namespace(shard)
    for part in _parts_of(shard):
        lines = shard[part].reshape(-1, BLOCK)
        fits = (abs(lines) < largest_peak(shard.dtype)).all(axis=1, keepdims=True)
        shard[part] = xp.where(fits, lines, shard.dtype.type(np.nan)).ravel()
        pieces = [shard[part][one] for one in ranges_of(lines.size, peers.size, ROW)]
        length = pieces[peers.rank].size
        arrived = cut(xp.empty(peers.size * length, shard.dtype), [length] * peers.size)
        _swap(peers, pieces, arrived)
        mean, *others = arrived
        if length:
            for other in others:
                add(mean, other)
            scale(mean, 1 / peers.size)
        _swap(peers, [mean] * peers.size, pieces)


def _parts_of(shard: Array) -> list[slice]:
    return ranges_of(shard.size, min(_PARTS, -(-shard.size // _MIN_PART)), ROW)


def _swap(peers: Peers, outgoing: list[Array], incoming: list[Array]) -> None:
    peers.swap(*([one.view(np.uint8) for one in way] for way in (outgoing, incoming)))
