"""Whether all ranks have room for reference vectors, and the memory of these."""

from collections.abc import Callable
from contextlib import suppress
from itertools import accumulate
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.exchange.nodes.layout import Nodes
from paropt_hpc.exchange.placement import on_any_rank
from paropt_hpc.exchange.quantized.changes.rule import Thresholds
from paropt_hpc.kernels import device
from paropt_hpc.kernels._aligned import aligned_zeros
from paropt_hpc.kernels.arrays import Array, namespace

FULL_GPU = "reference vectors would leave too little of a GPU's memory free"

_SHARES = 4  # about the size of the reference vectors, with their errors
_LEFT_FREE = 4  # times that size, on a GPU: the program may not have allocated its activations yet
_ALIGNMENT = 256  # bytes, as by cudaMalloc

Sizes = dict[str, tuple[int, np.dtype[Any]]]  # the entries and the dtype of each vector
ReferenceMemory = Callable[[str], Array]  # returns the vector with this name, as zeros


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
    block = _block_on_all(comm, total, _LEFT_FREE * _SHARES * share_bytes, device.gpu_of(near))
    if block is None:
        return None
    memory = namespace(near).asarray(device.vector(block, 0))
    memory.fill(0)
    places = zip(sizes.items(), starts, lengths, strict=True)
    vectors = {name: memory[at : at + n].view(dtype) for (name, (_, dtype)), at, n in places}
    return vectors.__getitem__


def _block_on_all(comm: Communicator, nbytes: int, left_free: int, gpu: int | None) -> Array | None:
    held = []
    with suppress(RuntimeError):
        held = [device.UnpooledArray(1 + one, np.uint8, gpu) for one in (nbytes, left_free)]
    is_full = on_any_rank(comm, not held)  # ranks that share a GPU hold theirs until here
    block = None if is_full else held[0]
    del held
    on_any_rank(comm, False)  # and all have freed the rest after this
    return block
