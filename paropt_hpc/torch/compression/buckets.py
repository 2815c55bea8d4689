"""Where the pieces of the chunks lie in DDP's buckets."""

from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import NamedTuple

from torch import Tensor

from paropt_hpc.kernels.few_bits import ROW
from paropt_hpc.torch._private import GradBucket
from paropt_hpc.torch.compression.chunks import Chunk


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
