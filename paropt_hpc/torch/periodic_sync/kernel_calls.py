"""The passes of :mod:`paropt_hpc.kernels.block_sync` over a fragment, and the tensors for them.

`Fused` calls the kernels. `Plain` gives the same bits by plain PyTorch operations, on any device
and in float64; only the messages then cross the bus.
"""

import contextlib
import itertools
import math
from collections.abc import Iterable, Iterator, Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from paropt_hpc._util.tensors import as_array
from paropt_hpc.errors import MessageError
from paropt_hpc.kernels import block_sync
from paropt_hpc.kernels.block_sync import Arrays, CheckedArrays, Code, Rates
from paropt_hpc.torch.block_topk_codec import blocks
from paropt_hpc.torch.periodic_sync.device import transfers
from paropt_hpc.torch.periodic_sync.fragments import Segment
from paropt_hpc.torch.periodic_sync.tensor_consistency import local

Bytes = NDArray[np.uint8]
Places = dict[Segment, slice]  # the bytes of each segment in a message
Visit = Iterable[tuple[Segment, Arrays]]

_MAX_BATCH = 1 << 28  # entries in one copy over the bus; the device needs room for them


def is_fused(state: Tensor) -> bool:
    """Return whether the fused kernel can work on a vector of the state."""
    return state.is_cpu and state.dtype is torch.float32


class Fused:
    """One call of a kernel for each segment."""

    def prepared(self, arrays: Arrays) -> Arrays:
        """Return tensors as the other methods take them."""
        return CheckedArrays(*(None if tensor is None else as_array(tensor) for tensor in arrays))

    def select(
        self, visit: Visit, _: Tensor, places: Places, ahead: float, code: Code, seed: int
    ) -> tuple[Bytes, bool]:
        """Return the message with the largest changes, and whether all are finite."""
        out, finite = np.zeros(_nbytes(places), np.uint8), True
        for segment, arrays in visit:
            own = out[places[segment]]
            finite &= block_sync.select(arrays, ahead, code, own, seed + segment.offset)
        return out, finite

    def apply(
        self,
        visit: Visit,
        _: Tensor,
        places: Places,
        messages: Sequence[Bytes],
        code: Code,
        rates: Rates,
    ) -> None:
        """Apply the messages of all ranks to the segments of `places`."""
        for segment, arrays in visit:
            block_sync.apply(arrays, [one[places[segment]] for one in messages], code, rates)

    def reselect(
        self,
        residual: Tensor,
        places: Sequence[Places],
        messages: Sequence[Bytes],
        codes: tuple[Code, Code],
        seed: int,
    ) -> Bytes:
        """Add messages to the residual, and return its largest entries in the second code."""
        sources, targets = places
        out = np.zeros(_nbytes(targets), np.uint8)
        for segment, place in targets.items():
            own, entries = [one[sources[segment]] for one in messages], residual[segment.in_state]
            block_sync.reselect(as_array(entries), own, *codes, out[place], seed + segment.offset)
        return out


class Plain:
    """The methods of `Fused`, with one copy of the messages over the bus in each."""

    def __init__(self) -> None:
        self._sent: tuple[Bytes, Tensor] | None = None  # on host and device; it need not come back
        self._valid: list[Tensor] = []  # read with the next message, which saves a wait

    def prepared(self, arrays: Arrays) -> Arrays:
        """Return the tensors."""
        return arrays

    def select(
        self, visit: Visit, residual: Tensor, places: Places, ahead: float, code: Code, seed: int
    ) -> tuple[Bytes, bool]:
        """See `Fused.select`."""
        for _, arrays in visit:
            arrays.residual.add_(anchor(arrays, ahead) - arrays.params)
            arrays.snapshot.copy_(arrays.params)
        return self._encoded(residual, places, code, seed)

    def apply(
        self,
        visit: Visit,
        residual: Tensor,
        places: Places,
        messages: Sequence[Bytes],
        code: Code,
        rates: Rates,
    ) -> None:
        """See `Fused.apply`."""
        if places:
            mean, first = self._sum(messages, places, code, residual)
            mean.mul_(rates.share)
            for segment, arrays in visit:
                outer_step(arrays, mean.narrow(0, segment.offset - first, segment.size), rates)

    def reselect(
        self,
        residual: Tensor,
        places: Sequence[Places],
        messages: Sequence[Bytes],
        codes: tuple[Code, Code],
        seed: int,
    ) -> Bytes:
        """See `Fused.reselect`."""
        if places[0]:
            total, first = self._sum(messages, places[0], codes[0], residual)
            residual.narrow(0, first, len(total)).add_(total)
        return self._encoded(residual, places[1], codes[1], seed)[0]

    def _encoded(
        self, residual: Tensor, places: Places, code: Code, seed: int
    ) -> tuple[Bytes, bool]:
        message, all_finite = blocks.encode(residual, _spans(places, 0, 0), code, seed)
        host, finite, *valid = transfers.to_host([message, all_finite, *self._valid])
        self._sent, self._valid = (host.numpy(), message), []
        if not all(valid):
            raise MessageError("the positions of a block must ascend and lie within it")
        return self._sent[0], bool(finite)

    def _sum(
        self, messages: Sequence[Bytes], places: Places, code: Code, like: Tensor
    ) -> tuple[Tensor, int]:
        """Return the sum from the first to the last of the segments, and where it begins."""
        first, last = next(iter(places)), next(reversed(places))
        wanted = slice(places[first].start, places[last].stop)
        rows = [
            self._sent[1] if self._sent and one is self._sent[0] else torch.from_numpy(one)
            for one in messages
        ]
        stacked = torch.stack(transfers.moved([row[wanted] for row in rows], like.device))
        total = like.new_zeros(last.offset + last.size - first.offset)
        spans = _spans(places, first.offset, wanted.start)
        self._valid.append(blocks.add(total, stacked, spans, code))
        return total, first.offset


def anchor(arrays: Arrays, ahead: float) -> Tensor:
    """Return the parameters from which a rank trains, rounded as their dtype holds them."""
    return (arrays.common - ahead * arrays.residual).to(arrays.params.dtype).to(arrays.common.dtype)


def pseudo_gradient(arrays: Arrays, ahead: float) -> Tensor:
    """Return the anchor minus the parameters."""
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


def _nbytes(places: Places) -> int:
    return max((place.stop for place in places.values()), default=0)


def _spans(places: Places, first_entry: int, first_byte: int) -> tuple[blocks.Span, ...]:
    return tuple(
        blocks.Span(one.offset - first_entry, one.size, place.start - first_byte, one.offset)
        for one, place in places.items()
    )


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
        copies = transfers.moved(places, device)
        yield from zip(batch, copies, strict=True)
        if writes and places[0].device != device:
            for place, copy in zip(places, transfers.moved(copies, places[0].device), strict=True):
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
