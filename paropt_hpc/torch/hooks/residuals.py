"""What a rank has not sent yet, by parameter name."""

from collections.abc import Callable, Mapping

from torch import Tensor

from paropt_hpc.exchange import Sparse
from paropt_hpc.torch.hooks.part import Part, Vectors


class Residuals:
    """Keeps loaded vectors and counters until parts take them over, and then these parts."""

    def __init__(self, counters: dict[str, int], loaded: dict[str, Vectors]) -> None:
        self.counters, self.loaded = counters, loaded
        self._parts: dict[str, Part] = {}
        self._scale: float | None = None

    def of(self, name: str) -> Vectors:
        """Return the vectors of a parameter; no copies."""
        if (part := self._parts.get(name)) is None:
            return self.loaded.get(name, {})
        return {kind: vector[part.places[name]] for kind, vector in part.vectors().items()}

    def part_for(self, gradients: Mapping[str, Tensor], make: Callable[[], Sparse]) -> Part:
        """Return the part of exactly these parameters; if there is none, move them to a new one."""
        part, *others = {self._parts.get(name) for name in gradients}
        if part is None or others or len(part.places) != len(gradients):
            part = Part(make(), gradients)
            part.take_over(self.counters, {name: self.of(name) for name in gradients})
            for name in gradients:
                self._parts[name] = part
                self.loaded.pop(name, None)
        return part

    def update(self, scale: float) -> None:
        """Between two steps, read the counters, and follow a change of the loss scale."""
        for part in self._parts.values():
            if not part.exchange.sent_whole:
                self.counters = part.exchange.compressor.counters()
                break
        if self._scale and scale != self._scale:
            for name in [*self._parts, *self.loaded]:
                for vector in self.of(name).values():
                    vector.mul_(scale / self._scale)
        self._scale = scale
