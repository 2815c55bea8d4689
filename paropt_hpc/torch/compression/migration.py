"""Carries a stored state over to other chunks, parameter by parameter.

A state has other chunks if the script has changed the size of DDP's buckets, or if release 0.4.0
has stored it.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from paropt_hpc.comm import Communicator
from paropt_hpc.exchange.owners import ranges_of
from paropt_hpc.kernels.few_bits import ROW, padded
from paropt_hpc.torch.compression.chunks import Chunk
from paropt_hpc.torch.compression.lanes import Lane


class ByParameter:
    """The second moments and residuals of a node, for each parameter.

    Parameters
    ----------
    lane : Lane
        Knows this rank's share of a chunk, and its place among its peers.
    node : Communicator
        The ranks of this node, which hold the other shares.
    """

    def __init__(self, lane: Lane, node: Communicator) -> None:
        self._lane, self._node = lane, node
        self._steps: Counter[str] = Counter()
        self._vectors: dict[str, Tensor] = {}  # two rows each

    def read(self, chunks: Sequence[Chunk], stored: Mapping[str, Any], *, is_padded: bool) -> None:
        """Take the states of some chunks from this rank and its node; collective over the node."""
        for name, _, stop in (piece for chunk in chunks for piece in chunk.pieces):
            if name not in self._vectors or self._vectors[name].shape[1] < stop:
                self._vectors[name] = torch.zeros(
                    2, padded(stop), dtype=torch.bfloat16, device="cpu"
                )
        for chunk in chunks:
            lengths = [padded(one.entries) if is_padded else one.entries for one in chunk.pieces]
            vectors = self._gathered(stored.get(chunk.name), sum(lengths), chunk.number)
            steps = stored.get(chunk.name, {}).get("steps", 0)
            for piece, entries in zip(chunk.pieces, vectors.split(lengths, 1), strict=True):
                self._steps[piece.parameter] = max(self._steps[piece.parameter], steps)
                self._vectors[piece.parameter][:, piece.start :][:, : entries.shape[1]] = entries

    def written(self, chunk: Chunk) -> dict[str, Any]:
        """Return this rank's state for a chunk; entries that were not stored start afresh."""
        vectors, at = torch.zeros(2, chunk.entries, dtype=torch.bfloat16, device="cpu"), 0
        for name, start, stop in chunk.pieces:
            found = self._vectors.get(name, vectors[:, :0])[:, start : padded(stop)]
            vectors[:, at : at + found.shape[1]] = found
            at += padded(stop - start)
        square, residual = (one[self._lane.nodes.shard_of(at)].clone() for one in vectors)
        steps = max(self._steps[piece.parameter] for piece in chunk.pieces)
        return {"square": square, "residual": residual, "owned": square[:0], "steps": steps}

    def _gathered(self, saved: Mapping[str, Any] | None, n: int, turn: int) -> Tensor:
        vectors = torch.zeros(2, padded(n), dtype=torch.float32, device="cpu")
        square, residual = vectors[:, self._lane.nodes.shard_of(padded(n))]
        if saved and len(saved["square"]) == len(square):  # else the model has changed
            peers = self._lane.peers
            square.copy_(saved["square"])
            residual[: len(saved["residual"])] = saved["residual"]
            # An owner's error is one of the mean, to which this rank gives a share of its own.
            owned = residual[ranges_of(len(square), peers.size, ROW, turn)[peers.rank]]
            if len(saved["owned"]):
                owned += peers.size * saved["owned"][: len(owned)].float().cpu()
        self._node.allreduce(vectors.view(-1).numpy())
        return vectors[:, :n]
