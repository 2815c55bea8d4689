"""The rule below 2 bits, `paropt_hpc.exchange.top_k`, for the parts of a model."""

import zlib
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from paropt_hpc.exchange.few_bits_cost import STEPS
from paropt_hpc.exchange.top_k import plan
from paropt_hpc.exchange.top_k.mean import TopKMean
from paropt_hpc.kernels.few_bits import padded
from paropt_hpc.torch.hooks.few_bits.lanes import Lane
from paropt_hpc.torch.hooks.few_bits.parts import Part
from paropt_hpc.torch.hooks.few_bits.ranks import Ranks
from paropt_hpc.torch.hooks.few_bits.rule import Job
from paropt_hpc.torch.hooks.few_bits.trial import price
from paropt_hpc.torch.hooks.few_bits.whitening import Whitener, in_float32


class TopKRule:
    """Sends the sharp directions of each matrix at once, and the rest by Top-k.

    A matrix cannot be divided among the ranks of a node, so they take turns with whole parts.

    Attributes
    ----------
    shapes : dict
        Of the parameters, by name, with the dimensions in the order in which they lie in memory.
    """

    def __init__(self, ranks: Ranks, params: Mapping[str, Tensor], start_steps: int) -> None:
        self._ranks, self.start_steps = ranks, start_steps
        self.shapes = {
            name: tuple(n for _, n in sorted(zip(one.stride(), one.shape, strict=True))[::-1])
            for name, one in params.items()
        }
        self.load_state_dict({})

    def begin_step(self, parts: Sequence[Part], bits: float) -> None:
        """Count a step. With other bits or parts than before, begin with a new start."""
        if not self._layouts or self._planned[0] != bits:
            self._plan(parts, bits)
        self._steps += 1

    def whiteners(self, bits: float) -> Mapping[str, Whitener]:
        """Return none: the strongest directions travel apart anyway."""
        return {}

    def job(self, part: Part, lane: Lane, gradients: list[Tensor], bits: float) -> Job:
        """Return the job for one part; its state is allocated at the first call."""
        sender = part.number % lane.nodes.shares
        if part.name not in self._means and sender == lane.nodes.local_rank:
            new = TopKMean(lane.peers, lane.top_k, self._layouts[part.name], part.number)
            for name, saved in self._saved.pop(part.name, {}).items():
                torch.as_tensor(new.state()[name]).copy_(saved)
            self._means[part.name] = new
        step, mean = self._steps, self._means.get(part.name)
        code = plan.START if step <= self.start_steps else self._code

        def average(pieces: list[Any]) -> int:
            assert mean is not None
            with in_float32(gradients[0]):
                return mean.average(pieces, code, step)

        return lambda: lane.average(None if mean is None else average, gradients, sender)

    def nbytes(self, parts: Sequence[Part], bits: float) -> int:
        """Return the size of the messages of this step."""
        code = plan.START if self._steps <= self.start_steps else self._code
        return sum(one.nbytes(code) for one in self._layouts.values())

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of this rank's state, on the host."""
        parts, shared = dict(self._saved), set(self._shared)
        for name, mean in self._means.items():
            arrays = mean.state().items()
            parts[name] = {key: torch.as_tensor(one).to("cpu", copy=True) for key, one in arrays}
            shared.update(mean.shared())
        own = {"planned": self._planned, "steps": self._steps, "shared": sorted(shared)}
        return {"top_k": own | {"parts": parts}} if self._steps else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from a state, or from the start if it has none of this rule."""
        own = state.get("top_k", {})
        self._means: dict[str, TopKMean] = {}
        self._layouts: dict[str, plan.Layout] = {}
        self._saved: dict[str, dict[str, Tensor]] = dict(own.get("parts", {}))  # until first sent
        self._planned: tuple[float, int] = tuple(own.get("planned", (0, 0)))
        self._steps, self._shared = own.get("steps", 0), own.get("shared", ())

    def _plan(self, parts: Sequence[Part], bits: float) -> None:
        layouts = {part.name: plan.layout_of(self._regions(part), bits) for part in parts}
        planned = bits, plan.key_of(layouts)
        if planned != self._planned:
            if self._steps:
                self._ranks.say("the bits or the parts have changed, so the start is repeated")
            self.load_state_dict({})
        entries = sum(piece.entries for part in parts for piece in part.pieces)
        self._layouts, self._planned = layouts, planned
        self._code = plan.code_for(list(layouts.values()), bits * entries / 8)
        sizes = list(layouts.values()), entries, self._code, self.start_steps - self._steps
        self._ranks.say(
            f"{plan.announcement(bits, *sizes)}, for {price(bits, STEPS)}; a small model may need "
            "far more steps. Pass bits=4 if the loop discards backward passes, as a GAN's does, or "
            "masks single entries, as pruning does"
            + ("" if self._ranks.are_all else ", or if other groups hold copies of a layer")
        )

    def _regions(self, part: Part) -> list[plan.Region]:
        found, at = [], 0
        for name, start, stop in part.pieces:
            found.append(plan.Region(at, self.shapes[name], start, stop))
            at += padded(stop - start)
        return found


def checksum(state: Mapping[str, Any]) -> int:
    """Return a checksum of what must be equal on all peers."""
    own = state.get("top_k", {})
    crc = plan.key_of((own.get("planned"), own.get("steps")))
    for _, part in sorted(own.get("parts", {}).items()):
        for key in filter(part.__contains__, own["shared"]):
            crc = zlib.crc32(part[key].cpu().contiguous().numpy(), crc)
    return crc
