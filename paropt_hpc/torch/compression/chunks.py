"""The chunks in which a gradient is averaged, and where their pieces lie in DDP's buckets.

Inside a chunk every parameter begins at a row of the kernels. So its rounding depends neither on
its neighbours nor on the chunk that it is in.
"""

import math
import zlib
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from torch import Tensor

from paropt_hpc.exchange.reduce_scatter import ranges_of
from paropt_hpc.kernels.few_bits import ROW, padded
from paropt_hpc.torch.private_api import GradBucket

MAX_ENTRIES = 25 << 18  # of a chunk, which bounds the temporary memory; DDP's buckets in float32


class Piece(NamedTuple):
    """A range of the entries of one parameter."""

    parameter: str
    start: int
    stop: int

    @property
    def entries(self) -> int:
        """The length of the range."""
        return self.stop - self.start


class Chunk(NamedTuple):
    """Pieces that are averaged together; `number` spreads chunks over lanes and owners."""

    name: str
    number: int
    pieces: tuple[Piece, ...]

    @property
    def entries(self) -> int:
        """The length with each piece padded to whole rows."""
        return sum(padded(piece.entries) for piece in self.pieces)


def cut(groups: Iterable[Mapping[str, int]], limit: int = MAX_ENTRIES) -> list[Chunk]:
    """Return a chunk for each group of parameters; for a group above `limit`, several equal ones.

    A group has the number of entries of each parameter, by its name.
    """
    chunks: list[Chunk] = []
    for group in groups:
        rows = {name: padded(n) for name, n in group.items()}
        total = sum(rows.values())
        for wanted in ranges_of(total, math.ceil(total / limit), ROW) if total else ():
            pieces = tuple(
                piece._replace(stop=min(piece.stop, group[piece.parameter]))
                for piece in pieces_in(rows, wanted)
            )
            chunks.append(Chunk(name_of(pieces), len(chunks), pieces))
    return chunks


def pieces_in(lengths: Mapping[str, int], wanted: slice) -> list[Piece]:
    """Return the pieces in a range of the vector that has these parameters one after the other."""
    pieces, at = [], 0
    for name, n in lengths.items():
        if (start := max(wanted.start - at, 0)) < (stop := min(wanted.stop - at, n)):
            pieces.append(Piece(name, start, stop))
        at += n
    return pieces


def name_of(pieces: Sequence[Piece]) -> str:
    """Return a name that is the same for the same pieces, in any process."""
    return f"{pieces[0].parameter} {zlib.crc32(repr(list(map(tuple, pieces))).encode()):08x}"


def tapered(
    buckets: Sequence[Mapping[str, int]], limit: int, share: float = 0.5
) -> list[dict[str, int]]:
    """Join buckets, given in the order of the backward pass, into groups that shrink at its end.

    A group can travel only while the later ones are computed, and the last one not at all. So none
    grows beyond a share of all that follows it. Early groups are large, since each costs calls.
    """
    groups: list[dict[str, int]] = []
    following = room = 0
    for bucket in reversed(buckets):
        entries = sum(bucket.values())
        if entries > room or not groups:
            groups.append({})
            room = min(int(share * following), limit)
        groups[-1] = {**bucket, **groups[-1]}
        following, room = following + entries, room - entries
    return groups[::-1]


class Run(NamedTuple):
    """Consecutive entries in one of DDP's buckets."""

    bucket: int
    start: int
    stop: int


class Contents(NamedTuple):
    """What one of DDP's buckets holds."""

    key: list[int]  # differs if DDP has rebuilt the bucket
    names: list[str]
    pieces: Mapping[int, int]  # how many it has of each chunk, by the chunk's index


class Places:
    """The places of all parameters; worked out again only if DDP changes its buckets."""

    def __init__(self, names: dict[Tensor, str], chunks: list[Chunk]) -> None:
        self._names, self._chunks = names, chunks
        self._chunks_of: dict[str, list[int]] = defaultdict(list)
        for index, chunk in enumerate(chunks):
            for piece in chunk.pieces:
                self._chunks_of[piece.parameter].append(index)
        self._contents: dict[int, Contents] = {}
        self._runs: dict[int, list[Run]] = {}
        self.parameters: dict[str, Run] = {}

    def of(self, chunks: list[Chunk]) -> "Places":
        """Return these places, or new ones if a loaded state has replaced the chunks."""
        return self if chunks is self._chunks else Places(self._names, chunks)

    def contents(self, bucket: GradBucket) -> Contents:
        """Return what a bucket holds, and note where."""
        params, index = bucket.parameters(), bucket.index()
        key, known = list(map(id, params)), self._contents.get(index)
        if known is None or known.key != key:
            names = [self._names[one] for one in params]
            pieces = Counter(chunk for name in names for chunk in self._chunks_of.get(name, ()))
            for name, view in zip(names, bucket.gradients(), strict=True) if pieces else ():
                at = int(view.storage_offset() - bucket.buffer().storage_offset())
                self.parameters[name] = Run(index, at, at + view.numel())
            known = self._contents[index] = Contents(key, names, dict(sorted(pieces.items())))
            self._runs.clear()
        return known

    def runs(self, index: int) -> list[Run]:
        """Return the pieces of a chunk; neighbours that need no padding between them as one."""
        if index not in self._runs:
            runs = self._runs[index] = []
            for name, start, stop in self._chunks[index].pieces:
                bucket, offset, _ = self.parameters[name]
                run, last = Run(bucket, offset + start, offset + stop), runs[-1] if runs else None
                follows = last and (last.bucket, last.stop) == (bucket, run.start)
                if last and follows and (last.stop - last.start) % ROW == 0:
                    runs[-1] = last._replace(stop=run.stop)
                else:
                    runs.append(run)
        return self._runs[index]
