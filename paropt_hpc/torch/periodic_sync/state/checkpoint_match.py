"""Whether the ranks' folder belongs to the checkpoint that a framework has just loaded.

Only their names tie the two together, and a user may copy another checkpoint over the one.
"""

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from paropt_hpc.torch.periodic_sync.replica import Replica
from paropt_hpc.torch.periodic_sync.state.model import named_parameters
from paropt_hpc.torch.periodic_sync.state.record import Record, Records
from paropt_hpc.torch.periodic_sync.tensors import checksums, local


def belongs(record: Record, replica: Replica, records: Records) -> bool:
    """Return whether the record of rank 0 was saved with the present weights.

    The record of a finished run has the state before its last flush, and under ``final`` the
    checksums of the weights after it.
    """
    trained, saved = set(replica.params), record["model"]
    named = named_parameters(replica.model).items()
    if all(_same(saved.get(name), local(param)) for name, param in named if param in trained):
        return True
    if "final" in record:
        return bool(record["final"] == checksums(replica.params))
    # Without that entry the state of the optimizers, which a flush leaves alone, has to tell.
    then, now = (
        [one for name in sorted(state) for one in tree_leaves(state[name]) if torch.is_tensor(one)]
        for state in (record["optimizer"]["state"], records.optimizers.collect()["state"])
    )
    return len(then) == len(now) and all(map(_same, then, now))


def _same(saved: Tensor | None, present: Tensor) -> bool:
    """Compare values; the framework may have rounded them to another precision."""
    if saved is None or saved.shape != present.shape:
        return False
    present = present.cpu()
    dtypes = present.dtype, torch.bfloat16, torch.float16
    return any(torch.equal(saved.to(dtype).to(present.dtype), present) for dtype in dtypes)
