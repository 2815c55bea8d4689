"""The compressor from 2 bits on, by `paropt_hpc.exchange.quantized`, for a model's chunks."""

import zlib
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from paropt_hpc.exchange.quantized.quantizer import VECTORS, Passes, QuantizedChunk
from paropt_hpc.kernels.few_bits import nbytes
from paropt_hpc.torch.compression.chunks import Chunk
from paropt_hpc.torch.compression.replica_group import Ranks
from paropt_hpc.torch.compression.streams import Job, Lane
from paropt_hpc.torch.compression.whitening import MuonMatrices, Whitener

WHITENED = (2, 3, 4)  # at 8 bits Muon needs no help


class Quantizer:
    """Quantizes every entry; each lane has its own `codecs`, for their buffers."""

    def __init__(self, ranks: Ranks, codecs: Mapping[Lane, Passes], muon: MuonMatrices) -> None:
        self._ranks, self.codecs, self._muon = ranks, codecs, muon
        self._means: dict[str, QuantizedChunk] = {}  # of the chunks of which this rank has a share
        self._saved: dict[str, Any] = {}  # loaded chunks that have not been sent since

    def begin_step(self, chunks: Sequence[Chunk], bits: float) -> None:
        """Forget the chunks that are gone, and look for Muon's matrices; collective."""
        for name in self._means.keys() - {chunk.name for chunk in chunks}:
            del self._means[name]
        if bits in WHITENED:
            self._muon.begin_step(self._ranks.largest)

    def whiteners(self, bits: float) -> Mapping[str, Whitener]:
        """Return those of Muon's matrices."""
        return self._muon.whiteners if bits in WHITENED else {}

    def job(self, chunk: Chunk, lane: Lane, gradients: list[Tensor], bits: float) -> Job:
        """Return the job for one chunk; its state is allocated at the first call."""
        if chunk.name not in self._means:
            own = lane.nodes.shard_of(chunk.entries)
            if n := own.stop - own.start:
                self._means[chunk.name] = QuantizedChunk(
                    lane.peers, self.codecs[lane], n, chunk.number
                )
                if saved := self._saved.pop(chunk.name, None):
                    _restore(self._means[chunk.name], saved, int(bits))
        return Job(lane, gradients, self._means.get(chunk.name), int(bits))

    def nbytes(self, chunks: Sequence[Chunk], bits: float) -> int:
        """Return the size of the messages of a step."""
        return sum(nbytes(chunk.entries, int(bits)) for chunk in chunks)

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of this rank's state, on the host."""
        chunks = self._saved | {name: _stored(one) for name, one in self._means.items()}
        return {"parts": chunks, "muon": self._muon.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from a state, or from the start if it is empty."""
        self._means, self._saved = {}, dict(state.get("parts", {}))
        self._muon.load_state_dict(state.get("muon", {}))


def checksum(state: Mapping[str, Any]) -> int:
    """Return a checksum of what must be equal on all peers: steps, second moments, bases."""
    crc = 0
    for name, chunk in sorted(state.get("parts", {}).items()):
        crc = zlib.crc32(f"{name} {chunk['steps']}".encode(), crc)
        crc = zlib.crc32(chunk["square"].view(torch.int16).cpu().numpy(), crc)
    for _, tensors in sorted(state.get("muon", {}).get("whiteners", {}).items()):
        crc = zlib.crc32(b"".join(one.cpu().numpy().tobytes() for one in tensors), crc)
    return crc


def _as_tensor(vector: Any) -> Tensor:
    """View a vector of state as bfloat16."""
    if isinstance(vector, Tensor):
        return vector
    return torch.from_numpy(vector.view("i2")).view(torch.bfloat16)


def _stored(mean: QuantizedChunk) -> dict[str, Any]:
    vectors = {name: _as_tensor(getattr(mean, name)).to("cpu", copy=True) for name in VECTORS}
    return vectors | {"steps": mean.steps}


def _restore(mean: QuantizedChunk, saved: Mapping[str, Any], bits: int) -> None:
    mean.prepare(bits)
    mean.steps = saved["steps"]
    for name in VECTORS:
        # With other bits, only one side may have residuals.
        if len(own := getattr(mean, name)) and len(saved[name]):
            _as_tensor(own).copy_(saved[name].cpu())  # on a GPU it belongs to another stream
