"""The dense all-reduce: each rank reduces one chunk of all vectors, and the results are gathered.

A sum of floats depends on its order. So the terms are added as the algorithm would add them that
runs over MPI, and not by gloo's own all-reduce.
"""

import functools
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm.allreduce.dense_reducer import DenseReducer, _Reduction
from paropt_hpc.exchange.owners import Combined, reduce_at_owners
from paropt_hpc.torch.gloo.transport import GlooTransport

_FOLDS: dict[str, np.ufunc] = {
    "sum": np.add,
    "mean": np.add,
    "min": np.minimum,
    "max": np.maximum,
    "prod": np.multiply,
    "and": np.bitwise_and,
    "or": np.bitwise_or,
    "xor": np.bitwise_xor,
}


class GlooReducer(DenseReducer):
    """Reduces the buffers of a `GlooCommunicator`, always in the foreground."""

    _transport: GlooTransport

    def _reduce(self, reduction: _Reduction) -> tuple[int, int]:
        transport = self._transport
        self._moving, source, target, op, algorithm, _ = reduction  # only MPI's ring rounds
        chunks, results = (
            [chunk.view(np.uint8) for chunk in np.array_split(vector, transport.size)]
            for vector in (source, target)
        )
        own = results[transport.rank]
        rows = np.empty((transport.size, own.size), np.uint8)

        def combine(_: object) -> Combined:
            with np.errstate(all="ignore"):
                total = _fold(rows.view(source.dtype), op, algorithm, transport.rank)
                own.view(source.dtype)[:] = total
            return Combined(own, results)

        reduce_at_owners(transport, chunks, list(rows), combine)
        return (moved := source.nbytes + (transport.size - 2) * own.size), moved


def _fold(rows: NDArray[Any], op: str, algorithm: str, owner: int) -> NDArray[Any]:
    """Reduce the chunk of `owner`, which has a row from each rank; the rows are overwritten."""

    def fold(left: NDArray[Any], right: NDArray[Any]) -> Any:
        if op == "prod" and left.dtype.kind == "c":
            # NumPy's own product is fused on some processors, and then rounds differently.
            a, b, c, d = left.real, left.imag, right.real, right.imag
            a[:], b[:] = a * c - b * d, a * d + b * c
            return left
        return _FOLDS[op](left, right, out=left)

    narrow = rows.itemsize == 2 and rows.dtype.kind not in "iu"
    terms = list(rows.astype(np.float32) if narrow else rows)
    if algorithm == "ring":
        terms = terms[owner + 1 :] + terms[: owner + 1]
    if algorithm in ("recursive_doubling", "halving_doubling"):
        paired = 2 * len(terms) - (1 << len(terms).bit_length())  # leaves a power of two
        terms[:paired] = map(fold, terms[:paired:2], terms[1:paired:2])
        while half := len(terms) // 2:
            terms = list(map(fold, terms[:half], terms[half:]))
    result: NDArray[Any] = functools.reduce(fold, terms)
    if op == "mean":
        result /= len(rows)
    return result
