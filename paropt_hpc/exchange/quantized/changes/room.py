"""Whether all ranks have room for copies."""

from contextlib import suppress
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.exchange.nodes.layout import Nodes
from paropt_hpc.exchange.placement import on_any_rank
from paropt_hpc.exchange.quantized.changes.rule import Rule
from paropt_hpc.kernels import device
from paropt_hpc.kernels.arrays import Array

_SHARES = 4  # about the size of the copies, with their errors
_LEFT_FREE = 4  # times that size, on a GPU: the program may not have allocated its activations yet


def why_no_room(
    comm: Communicator, rule: Rule, nodes: Nodes, n: int, dtype: np.dtype[Any], near: Array
) -> str:
    """Return the reason, or nothing; collective. `near` is an array where the copies would be."""
    longest = max(one.stop - one.start for one in nodes.shares_of(n))
    if longest > rule.max_share:
        return (
            f"a rank's share has {longest:,} entries, and copies are for at most {rule.max_share:,}"
        )
    if isinstance(near, np.ndarray):
        return ""
    own = nodes.share_of(n)
    reserve = None
    with suppress(RuntimeError):
        entries = (1 + _LEFT_FREE) * _SHARES * (own.stop - own.start)
        reserve = device.UnpooledArray(1 + entries, dtype, device.gpu_of(near))
    is_full = on_any_rank(comm, reserve is None)  # ranks that share a GPU hold theirs until here
    del reserve
    on_any_rank(comm, False)  # and all have freed it after this
    return "copies would leave too little of a GPU's memory free" if is_full else ""
