"""Predict from a sample which share of its bytes an exact sum sends, since it skips zeros.

Every rank notes the nonzero words of the same lines of its vector. A sum fills up on its way from
node to node, so the ranks then join these notes: over one node, over two, and so on. The sizes of
the messages follow as in ``csrc/collectives/transport/zero_skipping.hpp``.
"""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm.communicator import Communicator
from paropt_hpc.comm.core.zero_skipping import ZeroSkipping
from paropt_hpc.comm.network.cost_model import range_of

_LINE = 64  # bytes, which are 16 words
_STRATA = 32  # equal parts of a vector, since each segment is packed or not on its own
_MAX_LINES = 64  # of a stratum
_HEADER = 17  # bytes of a packed segment
_MAX_PACKED = 2560 * 1024  # bytes of a segment

Masks = NDArray[np.uint8]  # by stratum and line, two bytes with a bit for each nonzero word


class Sample(NamedTuple):
    """Some lines of a vector of `nbytes`; there are none if it is very short."""

    masks: Masks
    nbytes: int
    itemsize: int


class _Step(NamedTuple):
    """Messages of an all-reduce that are alike."""

    weight: float  # their bytes over those of the vector
    segment: float  # bytes
    nodes: int  # whose terms they hold


def skips_zeros(comm: Communicator) -> bool:
    """Return whether this rank may send less than the dense bytes of a sum; local."""
    lane = comm.transport.lane
    return comm.shape.nodes > 1 and lane is not None and lane.skipping is not ZeroSkipping.NEVER


def sample_of(vector: Any, seed: int, dtype: Any = None) -> Sample:
    """Look at some lines of a vector that has ``take``, as if it had `dtype`; local.

    The ranks must pass the same `seed`, which chooses the lines.
    """
    dtype = np.dtype(vector.dtype if dtype is None else dtype)
    width = _LINE // dtype.itemsize
    count = min(_STRATA * _MAX_LINES, vector.size // width // _STRATA * _STRATA)
    # One line from each of `count` equal parts: any stride could meet the same column of every row.
    ends = np.arange(count + 1) * (vector.size // width) // max(1, count)
    lines = ends[:-1] + np.random.Philox(seed).random_raw(count).view(np.int64) % np.diff(ends)
    entries = vector.take((width * lines[:, None] + np.arange(width)).ravel())
    bits = np.packbits(entries.astype(dtype, copy=False).view(np.uint32) != 0)
    masks = bits.reshape(_STRATA, count // _STRATA, 2)
    return Sample(masks, vector.size * dtype.itemsize, dtype.itemsize)


def sent_share(comm: Communicator, samples: Sequence[Sample]) -> float:
    """Return the bytes of the exact sums of sampled vectors over their dense bytes; collective.

    It is exactly 1 unless all ranks skip zeros, and have samples of the same vectors.
    """
    own = sum(one.masks.size for one in samples) * skips_zeros(comm)
    most, least = comm.allreduce(np.array([own, -own]), "max")
    if most != -least or not most:
        return 1.0
    nodes = comm.shape.nodes
    counts = [*(1 << level for level in range((nodes - 1).bit_length())), nodes]
    saved = 0.0
    for sample, masks in zip(samples, _joined(comm, samples, counts), strict=True):
        if masks.size and (steps := [*_steps(comm, sample)]):
            shares = {
                segment: [_packed_share(comm, one, sample.nbytes, segment) for one in masks]
                for segment in {step.segment for step in steps}
            }
            savings = [1 - np.interp(step.nodes, counts, shares[step.segment]) for step in steps]
            saved += sample.nbytes * np.average(savings, weights=[step.weight for step in steps])
    share = 1 - saved / sum(one.nbytes for one in samples)
    return float(comm.allreduce(np.array([share]), "max")[0])  # the hosts' rules may differ


def _joined(comm: Communicator, samples: Sequence[Sample], counts: list[int]) -> list[Masks]:
    """Return for each sample the masks of partial sums over so many nodes; collective.

    The strata take turns in the node at which their partial sums begin.
    """
    node = next(i for i, ranks in enumerate(comm.transport.nodes) if comm.rank in ranks)
    distances = (node - np.arange(_STRATA)) % comm.shape.nodes
    is_term = distances < np.array(counts)[:, None]
    masks = np.concatenate([one.masks for one in samples], axis=1) * is_term[..., None, None]
    comm.allreduce(masks, "or")
    return np.split(masks, np.cumsum([one.masks.shape[1] for one in samples])[:-1], axis=2)


def _steps(comm: Communicator, sample: Sample) -> Iterator[_Step]:
    """Yield the messages between nodes; none if the library sums, which skips nothing."""
    nodes, nbytes, is_narrow = comm.shape.nodes, sample.nbytes, sample.itemsize == 2
    options = comm.transport.options
    chosen = range_of(comm.choice.plan, nbytes)
    name, teams = chosen.narrow if is_narrow else chosen.algorithm, 1
    if name == "hierarchical":
        name, teams = chosen.between, chosen.stripes
    # Two ranks need no limit for long messages in both directions.
    longest = min(options.segment_bytes, options.duplex_bytes if comm.size > 2 else nbytes)
    if name in ("ring", "hierarchical_narrow"):
        segment = min(nbytes / comm.size, longest)
        for summed in range(1, nodes):  # terms of 16 bits go straight to their owner
            yield _Step(1 / nodes, segment, 1 if is_narrow else summed)
        yield _Step((nodes - 1) / nodes, segment, nodes)
    for summed in (1 << level for level in range(nodes.bit_length() - 1)):
        if name == "recursive_doubling":
            yield _Step(1, min(nbytes / teams, longest), summed)
        elif name == "halving_doubling":
            block = nbytes / teams / 2 / summed
            yield _Step(0.5 / summed, min(block, longest), summed)
            yield _Step(0.5 / summed, min(block, options.duplex_bytes), nodes)


def _packed_share(comm: Communicator, masks: Masks, nbytes: int, segment: float) -> float:
    """Return the share of the bytes that this rank sends of such a vector, in such segments."""
    lane = comm.transport.lane
    assert lane is not None
    if not lane.min_packed <= segment <= _MAX_PACKED:
        return 1.0
    by_line = np.unpackbits(masks, axis=-1).mean(axis=-1).ravel()  # the share of nonzero words
    parts = min(_STRATA, round(nbytes / segment))
    part_of = np.arange(by_line.size) * parts // by_line.size
    words, lines = (np.bincount(part_of, x) / np.bincount(part_of) for x in (by_line, by_line > 0))
    packed = words + (2 * lines + 1 / 8) / _LINE + _HEADER / segment
    is_packed = lines <= 1 / 8 if lane.skipping is ZeroSkipping.EMPTY_LINES else words <= 2 / 3
    return float(np.where(is_packed, packed, 1).mean())
