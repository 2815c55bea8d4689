"""The chunks of `compress_gradients` in 0.4.0: larger, unpadded, and not stored with the state."""

import zlib
from collections.abc import Sequence

from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.exchange.reduce_scatter import ranges_of
from paropt_hpc.kernels.few_bits import ROW
from paropt_hpc.torch.compression.chunks import Chunk, pieces_in
from paropt_hpc.torch.hooks.parameter_groups import Plan

_DDP_BYTES = 25 << 20


def unpadded_chunks(
    ddp: DistributedDataParallel, dense: Sequence[Tensor], plan: Plan, *, is_default: bool
) -> list[Chunk]:
    """Return the chunks that this release cut from these parameters.

    `plan` has the buckets that the script gave DDP, and `is_default` tells whether it gave none.
    """
    entries = sum(one.numel() for one in dense)
    each = max(entries // 8, 1 << 16, ddp.process_group.size() << 12)
    nbytes = each * sum(one.nbytes for one in dense) // entries
    if is_default and nbytes < _DDP_BYTES:
        plan = Plan(ddp, nbytes)
    names, chunks = {plan.names[one] for one in dense}, list[Chunk]()
    for bucket in plan.parts:
        lengths = {name: plan.entries([name]) for name in bucket if name in names}
        total = sum(lengths.values())
        count = max(1, total // min(each, _DDP_BYTES // 4))
        for wanted in ranges_of(total, count, ROW) if total else ():
            pieces = pieces_in(lengths, wanted)
            crc = zlib.crc32(repr([(name, slice(a, b)) for name, a, b in pieces]).encode())
            chunks.append(Chunk(f"{pieces[0].parameter} {crc:08x}", len(chunks), tuple(pieces)))
    return chunks
