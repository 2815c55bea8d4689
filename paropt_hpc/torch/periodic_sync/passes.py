"""The passes of :mod:`paropt_hpc.kernels.block_sync` for tensors on any device.

Where the fused kernel cannot run, plain PyTorch operations give the same bits. Only the selected
entries then leave the device: the host encodes them.
"""

from collections.abc import Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from paropt_hpc.kernels import block_sync
from paropt_hpc.kernels.block_sync import BLOCK, Arrays, CheckedArrays, Code, Rates
from paropt_hpc.torch.arrays import as_array

Bytes = NDArray[np.uint8]


def is_fused(state: Tensor) -> bool:
    """Return whether the fused kernel can work on a vector of the state."""
    return state.is_cpu and state.dtype is torch.float32


def prepared(arrays: Arrays) -> Arrays:
    """Return tensors as `select` and `apply` take them: for the fused kernel, NumPy's views."""
    if not is_fused(arrays.residual):
        return arrays
    return CheckedArrays(*(None if tensor is None else as_array(tensor) for tensor in arrays))


def select(arrays: Arrays, ahead: float, code: Code, out: Bytes, seed: int) -> bool:
    """See `paropt_hpc.kernels.block_sync.select`."""
    if isinstance(arrays, CheckedArrays):
        return block_sync.select(arrays, ahead, code, out, seed)
    arrays.residual.add_(anchor(arrays, ahead) - arrays.params)
    arrays.snapshot.copy_(arrays.params)
    return _send_largest(arrays.residual, code, out, seed)


def apply(arrays: Arrays, messages: Sequence[Bytes], code: Code, rates: Rates) -> None:
    """See `paropt_hpc.kernels.block_sync.apply`."""
    if isinstance(arrays, CheckedArrays):
        block_sync.apply(arrays, messages, code, rates)
    else:
        outer_step(arrays, _sum(messages, code, arrays.common).mul_(rates.share), rates)


def reselect(
    residual: Tensor, messages: Sequence[Bytes], code: Code, out_code: Code, out: Bytes, seed: int
) -> bool:
    """See `paropt_hpc.kernels.block_sync.reselect`."""
    if is_fused(residual):
        return block_sync.reselect(as_array(residual), messages, code, out_code, out, seed)
    return _send_largest(residual.add_(_sum(messages, code, residual)), out_code, out, seed)


def anchor(arrays: Arrays, ahead: float) -> Tensor:
    """Return the parameters from which a rank trains, rounded as their dtype holds them."""
    return (arrays.common - ahead * arrays.residual).to(arrays.params.dtype).to(arrays.common.dtype)


def change(arrays: Arrays, ahead: float) -> Tensor:
    """Return the anchor minus the parameters, for an `Exchange`."""
    if arrays.params.dtype != arrays.common.dtype:
        return anchor(arrays, ahead) - arrays.params
    return arrays.common - arrays.params - ahead * arrays.residual  # rounds as `OuterStep` does


def outer_step(arrays: Arrays, mean: Tensor, rates: Rates) -> None:
    """Move the common parameters by a mean change; keep the progress since the snapshot, if any."""
    if arrays.momentum is not None:
        mean = mean + rates.momentum * arrays.momentum.mul_(rates.momentum).add_(mean)
    arrays.common.sub_(rates.rate * mean)
    params = anchor(arrays, rates.ahead)
    if arrays.snapshot is not None:
        params += arrays.params.to(params.dtype) - arrays.snapshot
    arrays.params.copy_(params)


def _send_largest(residual: Tensor, code: Code, out: Bytes, seed: int) -> bool:
    magnitudes, n = residual.abs(), len(residual)
    finite = bool(magnitudes.max().isfinite())
    if not (finite and code.kept):
        return finite
    whole = n - n % BLOCK
    rows = magnitudes[:whole].view(-1, BLOCK), magnitudes[None, whole:]
    chosen = [_largest(blocks, code.entries(blocks.shape[1])) for blocks in rows if blocks.numel()]
    indices = torch.cat(chosen).nonzero()[:, 0]
    positions = (indices % BLOCK).to(torch.int16).cpu().numpy().view(np.uint16)
    values = residual[indices].float().cpu()
    block_sync.pack(positions, values.numpy(), n, code, out, seed)
    errors = values.to(residual.device)
    if residual.dtype is torch.float64:  # messages have no more than 32 bits
        errors = errors + (residual[indices] - residual[indices].float())
    residual[indices] = errors
    return True


def _largest(blocks: Tensor, k: int) -> Tensor:
    """Mark the k largest of each row; ``topk`` alone would break ties in any way."""
    least = blocks.topk(k, sorted=False).values.amin(1, keepdim=True)
    above, tied = blocks > least, blocks == least
    missing = k - above.sum(1, keepdim=True, dtype=torch.int16)
    return (above | tied & (tied.cumsum(1, dtype=torch.int16) <= missing)).view(-1)


def _sum(messages: Sequence[Bytes], code: Code, like: Tensor) -> Tensor:
    total = torch.zeros_like(like)
    firsts = torch.arange(code.entries(len(like)), device=like.device) // code.kept * BLOCK
    for message in messages:
        positions, values = block_sync.unpack(message, len(like), code)
        indices = firsts + torch.from_numpy(positions.view(np.int16)).to(like.device)
        total.index_add_(0, indices, torch.from_numpy(values).to(like))
    return total
