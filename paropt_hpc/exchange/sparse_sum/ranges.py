"""The sparse all-reduce without communication: choice of the scheme, and ranges of the ranks.

Rank c sums the indices in ``[bounds[c], bounds[c + 1])``. With ranges of equal width, one rank has
most of the work if the entries are clustered, for instance in one layer. The bounds are therefore
quantiles of the indices, estimated from regular samples of all ranks (H. Shi and J. Schaeffer,
"Parallel sorting by regular sampling", J. Parallel Distrib. Comput. 14(4), 1992).
"""

import math
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm.network.cost_model import Link

_SAMPLES_PER_RANK = 24
_MAX_SAMPLES = 1024
_ENTRIES_PER_SAMPLE = 16  # the samples must be much shorter than the message
_LONG_GATHER = 512 * 1024  # total bytes; MPIR_CVAR_ALLGATHER_LONG_MSG_SIZE of MPICH


class Load(NamedTuple):
    """The messages of all ranks; the same on every rank."""

    counts: NDArray[np.int64]  # number of entries in the message of each rank, shape (P,)
    nbytes: NDArray[np.int64]  # size of the message of each rank, shape (P,)
    union: float  # estimated number of indices that occur in any message
    widening: float = 0.0  # additional bytes of a value in a sum, compared with a message


class Work(NamedTuple):
    """Computing time per entry in seconds; measured at a density of 1 % on a core of 2 GHz."""

    code: float = 0.7e-9  # to encode or decode
    add: float = 1.5e-9  # to add to the sum


def choose_scheme(load: Load, link: Link, dense_seconds: float, work: Work) -> str:
    """Choose the exact scheme with the least predicted time.

    ``a`` and ``b`` are latency and bandwidth of the link. The message of a rank has m bytes and k
    entries, the union of all messages u bytes and v entries. Encoding an entry takes ``c`` seconds,
    decoding and adding it ``d``:

    ===========  ==================================================================
    all-gather   ``g(P m) + P k d`` with ``g(n) = G a + (P-1)/P n / b``. MPI
                 libraries gather less than 512 KiB in ``G = L = ceil(log2 P)``
                 rounds, more in P-1
    split        ``(P-1 + 2 L) a + (P-1)/P m / b + g(u)`` for lengths, parts, status and
                 sums, and ``2 k c + k d + v/P c + v d`` for computing
    dense        the time by :class:`paropt_hpc.comm.network.cost_model.CostModel`, and ``k d``
    ===========  ==================================================================

    `dense_seconds` is that time of the cost model. The time to write the dense result is the same
    for all and left out.
    """
    ranks, total = len(load.counts), int(load.nbytes.sum())
    rounds, others = math.ceil(math.log2(ranks)), (ranks - 1) / ranks
    entries = int(load.counts.sum())
    union = load.union * (total / max(1, entries) + load.widening)
    own, decode_add = entries / ranks, work.code + work.add

    def gather(nbytes: float) -> float:
        latencies = rounds if nbytes < _LONG_GATHER else ranks - 1
        return latencies * link.latency + others * nbytes / link.bandwidth

    parts = (ranks - 1 + 2 * rounds) * link.latency + others * total / ranks / link.bandwidth
    summing = own * (2 * work.code + decode_add) + load.union * (work.code / ranks + decode_add)
    seconds = {
        "dense": dense_seconds + own * decode_add,
        "allgather": gather(total) + entries * decode_add,
        "split": parts + gather(union) + summing,
    }
    return min(seconds, key=lambda scheme: seconds[scheme])


def expected_union(n: int, counts: NDArray[np.int64]) -> float:
    """Return the expected size of the union if every rank selects its indices at random."""
    if n == 0:
        return 0.0
    absent: float = math.prod(1 - min(1.0, count / n) for count in counts.tolist())
    return n * (1 - absent)


def sample_count(counts: NDArray[np.int64]) -> int:
    """Return the number of samples per rank; 0 if no rank has an entry.

    With s samples from each of P ranks, a range has at most 1 + 2P/s times the mean number of
    entries (Shi and Schaeffer); the measured excess is about 1/P of this bound.
    """
    longest = int(counts.max())
    fair = max(min(1, longest), longest // _ENTRIES_PER_SAMPLE)
    return min(_SAMPLES_PER_RANK * len(counts), _MAX_SAMPLES, fair)


def sample_positions(count: int, samples: int) -> NDArray[np.int64]:
    """Return the positions of the samples among `count` entries: the middles of equal parts."""
    return (2 * np.arange(samples) + 1) * count // (2 * samples)


def range_bounds(n: int, samples: NDArray[Any], counts: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return P + 1 bounds from 0 to n, whose ranges hold about equally many entries of all ranks.

    Rank r has ``counts[r]`` entries. Row r of `samples` has the indices at regular positions among
    them, and is ignored if there are none.
    """
    ranks, columns = samples.shape
    bounds = np.linspace(0, n, ranks + 1).astype(np.int64)  # equal widths without samples
    bounds[-1] = n
    if columns == 0 or counts.sum() == 0:
        return bounds
    order = np.argsort(samples, axis=None, kind="stable")
    weights = np.repeat(counts / columns, columns)[order]
    # A sample is in the middle of the entries that it represents.
    reached = np.cumsum(weights) - weights / 2
    shares = counts.sum() * np.arange(1, ranks) / ranks
    cuts = np.minimum(np.searchsorted(reached, shares), order.size - 1)
    bounds[1:-1] = samples.reshape(-1)[order[cuts]]
    return bounds
