"""The memory of the reference vectors: whether it fits, its sizes, and its first values."""

import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from itertools import accumulate
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.exchange.delta.residual import with_errors
from paropt_hpc.exchange.delta.thresholds import Thresholds
from paropt_hpc.exchange.hierarchical.layout import Nodes
from paropt_hpc.exchange.hierarchical.node_sum import on_host
from paropt_hpc.exchange.quantized.shard import QuantizedShard
from paropt_hpc.exchange.reducer import State
from paropt_hpc.exchange.state_placement import fits, on_any_rank
from paropt_hpc.kernels import delta, device
from paropt_hpc.kernels.arrays import Array, aligned_zeros, on_the_host, to_host
from paropt_hpc.kernels.few_bits import padded
from paropt_hpc.kernels.reference.delta import BLOCK, half_of, largest_peak, widen

FULL_GPU = "reference vectors would leave too little of a GPU's memory free"

_SHARES = 4  # about the size of the reference vectors, with their errors
_LEFT_FREE = 4  # times that size, on a GPU: the program may not have allocated its activations yet
_ALIGNMENT = 256  # bytes, as by cudaMalloc

Sizes = dict[str, tuple[int, np.dtype[Any]]]  # the entries and the dtype of each vector
ReferenceMemory = Callable[[str], Array]  # returns the vector with this name, as zeros

_MIN_PART = 8192  # entries
_MAX_PARTS = 64


def why_too_long(rule: Thresholds, nodes: Nodes, n: int) -> str:
    """Return why a vector of n entries never gets reference vectors, or nothing; local."""
    longest = max(one.stop - one.start for one in nodes.shards_of(n))
    if longest <= rule.max_share:
        return ""
    return (
        f"a rank's shard has {longest:,} entries, "
        f"and delta encoding is for at most {rule.max_share:,}"
    )


def allocate_on_all_ranks(
    comm: Communicator, sizes: Sizes, near: Array, share_bytes: int
) -> ReferenceMemory | None:
    """Return the memory beside the array `near`, or None if any rank lacks it; collective.

    On a GPU it is one block outside of any pool, which returns to the device with its last vector.
    A multiple of `share_bytes` must stay free there.
    """
    if isinstance(near, np.ndarray):
        return lambda name: aligned_zeros(*sizes[name])
    lengths = [n * dtype.itemsize for n, dtype in sizes.values()]
    *starts, total = accumulate((one + -one % _ALIGNMENT for one in lengths), initial=0)
    gpu, memory = device.number_of(device.view(near)), None
    if fits(comm, gpu, total + _LEFT_FREE * _SHARES * share_bytes):
        with suppress(RuntimeError):  # another process may have been faster
            memory = device.UnpooledArray(total, np.uint8, gpu)
    if on_any_rank(comm, memory is None) or memory is None:
        return None
    device.clear(memory)
    places = zip(sizes.items(), starts, lengths, strict=True)
    vectors = {name: memory[at : at + n].view(dtype) for (name, (_, dtype)), at, n in places}
    return vectors.__getitem__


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
    kept: Array  # on a GPU, room for the source of a jump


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
        "sent": (delta.nbytes(n, dtype), byte),
        "result": (delta.nbytes(n * has_owners, dtype), byte),
        "arrived": (peers * delta.nbytes(owned, dtype), byte),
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
            (vector[owned] if name == "mean" else vector)[:] = on_host(saved.pop(name))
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


def add_error(source: Array, error: Array) -> None:
    """Add in place, with the zeros, signs and blocks of NaN that a message would have."""
    length = padded(max(_MIN_PART, source.size // _MAX_PARTS))  # a resumed job has no more memory
    for first in range(0, source.size, length):
        with on_the_host(source[first : first + length]) as given:
            whole = with_errors(given, widen(to_host(error[first : first + length])))
            lines = np.where(whole == 0, given, whole).reshape(-1, BLOCK)
            is_fit = (abs(lines) < largest_peak(source.dtype)).all(axis=1, keepdims=True)
            given[:] = np.where(is_fit, lines, source.dtype.type(math.nan)).ravel()
