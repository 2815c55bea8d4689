"""Parameters as the passes need them: contiguous, on the device of the state, and finite."""

import contextlib
import itertools
import math
from collections.abc import Iterable, Iterator, Sequence

import torch
from torch import Tensor

from paropt_hpc.kernels.block_sync import Arrays
from paropt_hpc.torch.periodic_sync.device import bus
from paropt_hpc.torch.periodic_sync.fragments import Segment
from paropt_hpc.torch.periodic_sync.tensors import local

_MAX_BATCH = 1 << 28  # entries in one copy over the bus; the device needs room for them


def staged(
    params: Sequence[Tensor], segments: Iterable[Segment], device: torch.device, *, writes: bool
) -> Iterator[tuple[Segment, Tensor]]:
    """Yield the entries of each segment, and with `writes` take over what the caller made of them.

    They are copied only if they are not contiguous, or not on `device`.
    """
    for batch in _batches(params, segments, device):
        tensors = {segment.tensor: local(params[segment.tensor]) for segment in batch}
        flat = {number: tensor.contiguous().view(-1) for number, tensor in tensors.items()}
        places = [flat[one.tensor].narrow(0, one.start, one.size) for one in batch]
        copies = bus.moved(places, device)
        yield from zip(batch, copies, strict=True)
        if writes and places[0].device != device:
            for place, copy in zip(places, bus.moved(copies, places[0].device), strict=True):
                place.copy_(copy)
        for number, tensor in tensors.items() if writes else ():
            if not tensor.is_contiguous():
                tensor.copy_(flat[number].view(tensor.shape))


def _batches(
    params: Sequence[Tensor], segments: Iterable[Segment], device: torch.device
) -> Iterator[list[Segment]]:
    """Yield the segments of one tensor on `device`, or of several on one other device."""

    def kind(segment: Segment) -> object:
        own = params[segment.tensor].device
        return segment.tensor if own == device else own

    for _, alike in itertools.groupby(segments, kind):
        batch: list[Segment] = []
        for segment in alike:
            if batch and segment.offset - batch[0].offset >= _MAX_BATCH:
                yield batch
                batch = []
            batch.append(segment)
        yield batch


@contextlib.contextmanager
def without_minus_infinity(arrays: Arrays, *, writes: bool) -> Iterator[Arrays]:
    """Yield copies with 0 where the common parameters are -inf, as in the bias of a masked class.

    The change of such an entry would be NaN. It stays NaN where the parameter is -inf no longer.
    """
    masked = arrays.common.isneginf()
    params = arrays.params.masked_fill(masked, math.nan)
    params.masked_fill_(masked & arrays.params.isneginf(), 0)
    finite = arrays._replace(params=params, common=arrays.common.masked_fill(masked, 0))
    yield finite
    if writes:
        arrays.params.copy_(torch.where(masked, arrays.params, finite.params))
        arrays.common.copy_(finite.common.masked_fill_(masked, -math.inf))
