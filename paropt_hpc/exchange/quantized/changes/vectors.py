"""The vectors of a share with references: their sizes, and how they get their first values."""

import math
from dataclasses import dataclass
from typing import Any

import numpy as np

from paropt_hpc.exchange._mean import State
from paropt_hpc.exchange.nodes.shares import on_host
from paropt_hpc.exchange.quantized.changes.owed import with_errors
from paropt_hpc.exchange.quantized.changes.room import ReferenceMemory, Sizes
from paropt_hpc.exchange.quantized.share import QuantizedShard
from paropt_hpc.kernels import _changes
from paropt_hpc.kernels.arrays import Array, blocks, namespace
from paropt_hpc.kernels.few_bits import padded
from paropt_hpc.kernels.memory import memory_of
from paropt_hpc.kernels.reference.changes import BLOCK, half_of, largest_peak, widen

_MIN_PART = 8192  # entries
_MAX_PARTS = 64


@dataclass
class Sender:
    """The reference that the receivers hold, its error, and the error after the last step."""

    copy: Array
    error: Array
    new_error: Array

    def keep_new_error(self) -> None:
        """Make that the error."""
        spare = self.error
        self.error = self.new_error
        self.new_error = spare


@dataclass
class Vectors:
    """What all segments share. `owner`, `mean` and `result` are empty without owners."""

    square: Array
    spare_square: Array  # that of the last messages until a step writes the next one to it
    own: Sender
    sent: Array
    arrived: Array  # this and the next have the pieces of all peers, segment after segment
    mirrors: Array
    owner: Sender
    mean: Array  # the reference vector of all owners
    result: Array  # their messages
    kept: Array  # on a GPU, room for the source of a jump; CuPy's pool would hold on to it


def sizes_of(quantizer: QuantizedShard, dtype: np.dtype[Any]) -> Sizes:
    """Return those of `ReferenceVectors`, by their names in a state. The saved ones come first."""
    peers = quantizer.peers.size
    n = quantizer.square.size
    own_range = quantizer.peer_ranges[quantizer.peers.rank]
    owned = own_range.stop - own_range.start
    has_owners = peers > 2
    half = half_of(dtype)
    byte = np.dtype(np.uint8)
    return {
        "copy": (n, dtype),
        "error": (n, half),
        "mean error": (owned * has_owners, half),
        "mean": (n * has_owners, dtype),
        "new error": (n, half),
        "new mean error": (owned * has_owners, half),
        "new square": (n, quantizer.square.dtype),
        "sent": (_changes.nbytes(n, dtype), byte),
        "result": (_changes.nbytes(n * has_owners, dtype), byte),
        "arrived": (peers * _changes.nbytes(owned, dtype), byte),
        "mirrors": ((peers - 1) * owned, dtype),
        "kept": (0 if isinstance(quantizer.square, np.ndarray) else n, dtype),
    }


def new_vectors(
    quantizer: QuantizedShard, dtype: np.dtype[Any], room: ReferenceMemory, saved: State
) -> Vectors:
    """Allocate the vectors, and take each saved one out of its state before the next."""
    owned = quantizer.peer_ranges[quantizer.peers.rank]
    made = {}
    for name in sizes_of(quantizer, dtype):
        vector = made[name] = room(name)
        if name in saved:
            _put(on_host(saved.pop(name)), vector[owned] if name == "mean" else vector)
    return Vectors(
        square=quantizer.square,
        spare_square=made["new square"],
        own=Sender(made["copy"], made["error"], made["new error"]),
        sent=made["sent"],
        arrived=made["arrived"],
        mirrors=made["mirrors"],
        owner=Sender(made["mean"][owned], made["mean error"], made["new mean error"]),
        mean=made["mean"],
        result=made["result"],
        kept=made["kept"],
    )


def _put(values: Array, vector: Array) -> None:
    if isinstance(vector, np.ndarray):
        vector[:] = values
    elif vector.size:  # an assignment would need a further vector from CuPy's pool
        vector.set(values.astype(vector.dtype, copy=False))


def add_error(source: Array, error: Array) -> None:
    """Add in place, with the zeros, signs and blocks of NaN that a message would have."""
    where = namespace(source).where
    length = padded(max(_MIN_PART, source.size // _MAX_PARTS))  # a resumed job has no more memory
    for first in range(0, source.size, length):
        given = source[first : first + length]
        whole = with_errors(given, widen(error[first : first + length]))
        lines = where(whole == 0, given, whole).reshape(-1, BLOCK)
        fits = (abs(lines) < largest_peak(source.dtype)).all(axis=1, keepdims=True)
        given[:] = where(fits, lines, source.dtype.type(math.nan)).ravel()


def keep_finite(vector: Array) -> None:
    """Set infinities and NaNs to 0."""
    if isinstance(vector, np.ndarray):
        for part in blocks(vector):
            np.nan_to_num(vector[part], copy=False, posinf=0, neginf=0)
    elif vector.size:
        memory_of(vector).kernels().keep_finite(vector)
