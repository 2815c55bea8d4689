"""How the trained tensors are cut into fragments, one for each step of a round."""

import itertools
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from paropt_hpc.kernels.block_sync import BLOCK

_MAX_SEGMENT = 1024 * BLOCK  # bounds the temporaries of plain PyTorch operations


class Extent(NamedTuple):
    """The entries of a tensor that a rank holds: `size` of `whole`, from `first` on."""

    whole: int
    first: int
    size: int


class Segment(NamedTuple):
    """Consecutive entries of one tensor, which one call of a kernel handles."""

    tensor: int
    start: int  # among this rank's entries of the tensor
    offset: int  # in the vectors of the state
    size: int
    owner: int = 0

    @property
    def in_state(self) -> slice:
        """Its place in the vectors of the state."""
        return slice(self.offset, self.offset + self.size)

    def piece(self, begin: int, end: int) -> "Segment":
        """Return those of the entries `begin` to `end` that it has; there may be none."""
        begin, end = max(0, begin), min(self.size, end)
        return self._replace(
            start=self.start + begin, offset=self.offset + begin, size=max(0, end - begin)
        )


def cut(extents: Sequence[Extent], fragments: int, owners: int) -> list[list[Segment]]:
    """Return fragments of about equal size, each shared evenly among the owners.

    They are cut from the whole tensors, so an entry is sent in the same step however the model is
    sharded.
    """
    total = sum(extent.whole for extent in extents)
    found: list[list[Segment]] = [[] for _ in range(fragments)]
    before = offset = 0
    for number, extent in enumerate(extents):
        own = Segment(number, 0, offset, extent.size)
        blocks = (
            -((before - total * fragment // fragments) // BLOCK)
            for fragment in range(fragments + 1)
        )
        for fragment, (low, high) in zip(found, itertools.pairwise(blocks), strict=True):
            fragment.append(own.piece(low * BLOCK - extent.first, high * BLOCK - extent.first))
        before, offset = before + extent.whole, offset + extent.size
    return [list(_shared([one for one in fragment if one.size], owners)) for fragment in found]


def _shared(fragment: list[Segment], owners: int) -> Iterator[Segment]:
    total, before = sum(segment.size for segment in fragment), 0
    for segment in fragment:
        for owner in range(owners):
            low, high = (total * end // owners - before for end in (owner, owner + 1))
            own = segment.piece(low, high)._replace(owner=owner)
            yield from (own.piece(at, at + _MAX_SEGMENT) for at in range(0, own.size, _MAX_SEGMENT))
        before += segment.size
