"""The compressor below 2 bits, `paropt_hpc.exchange.low_rank`, for the chunks of a model."""

import zlib
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from paropt_hpc.exchange.choose_bits import STEPS, overhead
from paropt_hpc.exchange.low_rank import bit_budget
from paropt_hpc.exchange.low_rank.numpy_backend import Operations
from paropt_hpc.exchange.low_rank.reducer import LowRankChunk, is_shared
from paropt_hpc.exchange.low_rank.schedule import Clipping, Schedule
from paropt_hpc.kernels.few_bits import padded
from paropt_hpc.torch.compression.chunks import Chunk
from paropt_hpc.torch.compression.replica_group import Ranks
from paropt_hpc.torch.compression.streams import Job, Lane


class LowRankTopK:
    """Sends the low-rank component of each matrix at once, and the rest by Top-k.

    A matrix cannot be divided among the ranks of a node, so they take turns with whole chunks.
    `shapes` have their dimensions in the order in memory. `holds` tells whether DDP discards the
    gradients of parameters that no rank has used.
    """

    def __init__(
        self, ranks: Ranks, ops: Operations, params: Mapping[str, Tensor], warm_up: int
    ) -> None:
        self._ranks, self.ops, self._warm_up, self.holds = ranks, ops, warm_up, False
        self.shapes = {
            name: tuple(n for _, n in sorted(zip(one.stride(), one.shape, strict=True))[::-1])
            for name, one in params.items()
        }
        self.clipping = Clipping(ops)
        self.load_state_dict({})

    def begin_step(self, chunks: Sequence[Chunk], bits: float) -> None:
        """Count a step. With other bits or chunks than before, the warm-up restarts."""
        if not self._layouts or self._planned[0] != bits:
            self._plan(chunks, bits)
        self._steps += 1
        self._step = self._schedule.step(self._steps)._replace(retained=self.clipping.take())

    def job(self, chunk: Chunk, lane: Lane, gradients: list[Tensor], bits: float) -> Job:
        """Return the job for one chunk; its state is allocated at the first call."""
        name, sender = chunk.name, chunk.number % lane.nodes.shares
        if name not in self._means and sender == lane.nodes.local_rank:
            saved = {key: one.cpu() for key, one in self._saved.pop(name, {}).items()}
            holds = self.holds or "held" in saved
            new = LowRankChunk(lane.peers, self.ops, self._layouts[name], chunk.number, holds=holds)
            new.load_state(saved)
            self._means[name] = new
        mean = self._means.get(name)
        return Job(lane, gradients, mean, self._step, sender, mean.exchange_late if mean else None)

    def nbytes(self, chunks: Sequence[Chunk], bits: float) -> int:
        """Return the size of the messages of this step."""
        return sum(one.nbytes(self._step.code) for one in self._layouts.values())

    def layouts(self, chunks: Sequence[Chunk], bits: float) -> dict[str, bit_budget.Layout]:
        """Return what travels how, of each chunk."""
        return {chunk.name: bit_budget.layout_of(self._regions(chunk), bits) for chunk in chunks}

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of this rank's state, on the host; the lanes must be idle."""
        chunks = self._saved | {name: _copied(mean.state()) for name, mean in self._means.items()}
        own = {"planned": self._planned, "steps": self._steps, "parts": chunks}
        return {"top_k": own | _copied(self.clipping.state())} if self._steps else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from a state, or with a warm-up if it has none of this compressor."""
        own = state.get("top_k", {})
        self._means: dict[str, LowRankChunk] = {}
        self._layouts: dict[str, bit_budget.Layout] = {}
        self._saved: dict[str, dict[str, Tensor]] = dict(own.get("parts", {}))  # until first sent
        self._planned: tuple[float, int] = tuple(own.get("planned", (0, 0)))
        self._steps: int = own.get("steps", 0)
        self.clipping.load_state(own)

    def _plan(self, chunks: Sequence[Chunk], bits: float) -> None:
        layouts = self.layouts(chunks, bits)
        if (planned := (bits, bit_budget.key_of(layouts))) != self._planned:
            if self._steps:
                self._ranks.say("the bits or the buckets have changed, so the warm-up is repeated")
            self.load_state_dict({})
        self._layouts, self._planned = layouts, planned
        self._schedule = Schedule(layouts.values(), bits, self._warm_up, overlaps=True)
        self._ranks.say(
            f"{self._schedule.announcement(self._steps)}, for {overhead(STEPS[bits])}; a small "
            "model may need far more. Entries arrive late, so pass bits=4 if the loop discards "
            "backward passes, as a GAN's does, or masks single entries, as pruning does"
            + ("" if self._ranks.are_all else ", or if other groups hold copies of a layer")
        )

    def _regions(self, chunk: Chunk) -> list[bit_budget.Region]:
        found, at = [], 0
        for name, start, stop in chunk.pieces:
            found.append(bit_budget.Region(at, self.shapes[name], start, stop))
            at += padded(stop - start)
        return found


def _copied(arrays: Mapping[str, Any]) -> dict[str, Tensor]:
    return {key: torch.as_tensor(one).to("cpu", copy=True) for key, one in arrays.items()}


def checksum(state: Mapping[str, Any]) -> int:
    """Return a checksum of what must be equal on all peers."""
    own = state.get("top_k", {})
    crc = bit_budget.key_of((own.get("planned"), own.get("steps")))
    for _, chunk in sorted(own.get("parts", {}).items()):
        for key in sorted(filter(is_shared, chunk)):
            crc = zlib.crc32(chunk[key].cpu().contiguous().numpy(), crc)
    return crc
