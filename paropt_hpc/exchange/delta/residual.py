"""The errors of reference vectors that must start anew, which the next step delivers.

A rank keeps only the *pieces* of the vector for which it owes something, on the host: a whole
vector on each rank would not fit on a node with many.
"""

import math
from itertools import accumulate
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.compress.arithmetic import add
from paropt_hpc.exchange.hierarchical.layout import Nodes
from paropt_hpc.exchange.hierarchical.node_sum import on_host
from paropt_hpc.exchange.reduce_scatter import shards_of
from paropt_hpc.exchange.reducer import Shapes, State, entries_in
from paropt_hpc.exchange.transient_state import REFERENCES, RESIDUAL
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.few_bits import ROW, padded
from paropt_hpc.kernels.reference.delta import BLOCK, widen


class Piece(NamedTuple):
    """What to add to a range of this rank's source."""

    first: int
    values: NDArray[Any]


def residual_in(state: State, shapes: Shapes, rank: int, size: int) -> list[Piece] | None:
    """Return what a state of this rank of so many owes; None if no rank's state does."""
    if RESIDUAL in state:  # any reference vectors beside it are new, and have no errors yet
        return [Piece(int(key.split()[1]), on_host(one)) for key, one in state[RESIDUAL].items()]
    if REFERENCES not in state:
        return None
    nodes = Nodes(on_host(state["nodes"]["leaders"]).tolist(), rank)
    shard = nodes.shard_of(entries_in(shapes))
    errors = _errors_of(state[REFERENCES], nodes)[: shard.stop - shard.start]
    errors *= size  # the mean divides it again
    return [Piece(shard.start, errors)]


def residual_state(pieces: list[Piece] | None) -> State:
    """Return the part of a state that owes them. It has an array even if this rank has none."""
    if pieces is None:
        return {}
    numbered = enumerate(pieces or [Piece(0, np.zeros(0))])
    return {RESIDUAL: {f"{number} {first}": values for number, (first, values) in numbered}}


def add_piece(pieces: list[Piece], new: Piece) -> None:
    """Add a piece to the one of the same range, or else append it."""
    for first, values in pieces:
        if (first, values.size) == (new.first, new.values.size):
            np.add(values, new.values, out=values)
            return
    pieces.append(new)


def widened_pieces(pieces: list[Piece], old: Shapes, new: Shapes) -> list[Piece]:
    """Return views of the pieces at the places of their arrays among the `new` ones."""
    places = dict(zip(new, accumulate(map(math.prod, new.values()), initial=0), strict=False))
    found = []
    start = 0
    for name, shape in old.items():
        stop = start + math.prod(shape)
        for first, values in pieces:
            if (part := values[max(0, start - first) : max(0, stop - first)]).size:
                found.append(Piece(places[name] + max(0, first - start), part))
        start = stop
    return found


def vector_of(pieces: list[Piece], n: int, dtype: np.dtype[Any]) -> NDArray[Any]:
    """Return their sum as a vector, whose other pages the system need not provide."""
    vector = np.zeros(n, dtype)
    for first, values in pieces:
        vector[first : first + values.size] += values
    return vector


def with_errors(source: Array, errors: Array) -> Array:
    """Return `errors` after adding the source, with the zeros and signs that a step keeps."""
    add(errors, source)
    is_negative = np.zeros(padded(source.size), bool)
    is_negative[: source.size] = source < 0
    may_be_negative = is_negative.reshape(-1, BLOCK).any(axis=1).repeat(BLOCK)[: source.size]
    errors[(source == 0) | ((errors < 0) & ~may_be_negative)] = 0
    return errors


def _errors_of(copies: State, nodes: Nodes) -> NDArray[Any]:
    """Return what the errors of a shard owe to the mean."""
    errors = widen(on_host(copies["error"]))
    errors /= nodes.count
    if copies["mean error"].size:
        ranks = nodes.alike(nodes.local_ranks)
        peers: Any = SimpleNamespace(size=len(ranks))
        owned = shards_of(peers, errors.size, ROW, nodes.local_rank)[ranks.index(nodes.rank)]
        errors[owned] += widen(on_host(copies["mean error"]))
    return errors
