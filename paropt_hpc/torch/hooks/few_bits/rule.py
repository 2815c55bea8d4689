"""A rule turns the gradients of all nodes into their mean, and keeps the state that this needs."""

import functools
import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

import torch
from torch import Tensor

from paropt_hpc.exchange.few_bits import VECTORS, FewBitMean
from paropt_hpc.kernels.few_bits import nbytes
from paropt_hpc.torch.hooks.few_bits.lanes import Lane
from paropt_hpc.torch.hooks.few_bits.muon_matrices import MuonMatrices
from paropt_hpc.torch.hooks.few_bits.parts import Part
from paropt_hpc.torch.hooks.few_bits.ranks import Ranks
from paropt_hpc.torch.hooks.few_bits.whitening import Whitener

WHITENED = (2, 3, 4)  # at 8 bits Muon needs no help

Job = Callable[[], int]
"""Replaces the gradients of a part by their mean, on a lane; returns the bytes sent."""


class Rule(Protocol):
    """All that the averager asks of a method of compression."""

    def begin_step(self, parts: Sequence[Part], bits: float) -> None:
        """Prepare a backward pass with these parts; collective."""

    def whiteners(self, bits: float) -> Mapping[str, Whitener]:
        """Return, by parameter, what a gradient passes through before and after its exchange."""

    def job(self, part: Part, lane: Lane, gradients: list[Tensor], bits: float) -> Job:
        """Return the job for one part, whose pieces have these gradients."""

    def nbytes(self, parts: Sequence[Part], bits: float) -> int:
        """Return the size of the messages of the step that has begun."""

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of this rank's state, on the host."""

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from a state of the same parts and ranks, or from the start if it is empty."""


class FewBitRule:
    """Rounds every entry, by `paropt_hpc.exchange.few_bits`."""

    def __init__(self, ranks: Ranks, muon: MuonMatrices) -> None:
        self._ranks, self._muon = ranks, muon
        self._means: dict[str, FewBitMean | None] = {}  # None if this rank has no share of a part
        self._saved: dict[str, Any] = {}  # loaded parts that have not been sent since

    def begin_step(self, parts: Sequence[Part], bits: float) -> None:
        """Forget the parts that are gone, and look for Muon's matrices; collective."""
        for name in self._means.keys() - {part.name for part in parts}:
            del self._means[name]
        if bits in WHITENED:
            self._muon.begin_step(self._ranks.largest)

    def whiteners(self, bits: float) -> Mapping[str, Whitener]:
        """Return those of Muon's matrices."""
        return self._muon.whiteners if bits in WHITENED else {}

    def job(self, part: Part, lane: Lane, gradients: list[Tensor], bits: float) -> Job:
        """Return the job for one part; its state is allocated at the first call."""
        if part.name not in self._means:
            mean = self._means[part.name] = lane.mean_for(part.entries, turn=part.number)
            if mean is not None and (saved := self._saved.pop(part.name, None)):
                _restore(mean, saved, int(bits))
        mean = self._means[part.name]
        average = None if mean is None else functools.partial(mean.average, bits=int(bits))
        return lambda: lane.average(average, gradients)

    def nbytes(self, parts: Sequence[Part], bits: float) -> int:
        """Return the size of the messages of a step."""
        return sum(nbytes(part.entries, int(bits)) for part in parts)

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of this rank's state, on the host."""
        parts = self._saved | {name: _stored(one) for name, one in self._means.items() if one}
        return {"parts": parts, "muon": self._muon.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from a state, or from the start if it is empty."""
        self._means, self._saved = {}, dict(state.get("parts", {}))
        self._muon.load_state_dict(state.get("muon", {}))


def checksum(state: Mapping[str, Any]) -> int:
    """Return a checksum of what must be equal on all peers: steps and second moments."""
    crc = 0
    for name, part in sorted(state.get("parts", {}).items()):
        crc = zlib.crc32(f"{name} {part['steps']}".encode(), crc)
        crc = zlib.crc32(part["square"].view(torch.int16).cpu().numpy(), crc)
    return crc


def _as_tensor(vector: Any) -> Tensor:
    """View a vector of state as bfloat16."""
    if isinstance(vector, Tensor):
        return vector
    return torch.from_numpy(vector.view("i2")).view(torch.bfloat16)


def _stored(mean: FewBitMean) -> dict[str, Any]:
    vectors = {name: _as_tensor(getattr(mean, name)).to("cpu", copy=True) for name in VECTORS}
    return vectors | {"steps": mean.steps}


def _restore(mean: FewBitMean, saved: Mapping[str, Any], bits: int) -> None:
    mean.prepare(bits)
    mean.steps = saved["steps"]
    for name in VECTORS:
        # With other bits, only one side may have residuals.
        if len(own := getattr(mean, name)) and len(saved[name]):
            _as_tensor(own).copy_(saved[name])
