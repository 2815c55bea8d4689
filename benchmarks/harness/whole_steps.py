"""Steps of the methods and of `rtol`, with inputs that suit each."""

from typing import Any, NamedTuple

import numpy as np

from harness.timing_loops import allow_timing_loops, tracks
from paropt_hpc import Averager
from paropt_hpc.comm import Communicator

__all__ = ["KINDS", "AveragerStep"]

_SHIFT, _SHIFTS = 1024, 400  # shifted noise is new noise


class Kind(NamedTuple):
    """The options of a step, its calls until it has settled, and its inputs."""

    options: dict[str, Any]
    warm_up: int
    form: str = ""  # that it must then send
    noise: float = 1.0  # beside a constant part of the size 1, if it is smaller
    is_in_place: bool = True


KINDS = {
    "quantized": Kind({"method": "quantized"}, 67, "quantized"),
    "delta": Kind({"method": "quantized"}, 24, "changes", noise=0.01),
    "rtol": Kind({"rtol": 1e-4}, 3, "rounded"),
    "topk": Kind({"method": "topk"}, 72, "topk"),
    "gossip": Kind({"method": "gossip"}, 5),
    "gossip without out": Kind({"method": "gossip"}, 5, is_in_place=False),
    "plain mixing": Kind({"topology": "mesh", "bits": 4, "hierarchical": True}, 5, noise=0.01),
}


class AveragerStep:
    """A settled `Averager` on nodes of one rank, for n entries of float32; creation is collective.

    Attributes
    ----------
    result : ndarray
        That of the last step.
    """

    def __init__(self, world: Any, kind: str, n: int) -> None:
        allow_timing_loops()
        self.comm = Communicator(world, node_size=1, timeout=0)
        self._kind = KINDS[kind]
        self._average = Averager(self.comm, **self._kind.options)
        rng = np.random.default_rng(world.rank)
        self._noise = rng.standard_normal(n + _SHIFT * _SHIFTS, np.float32) * self._kind.noise
        self._constant = np.random.default_rng(99).standard_normal(n, np.float32)
        self._vector = self.result = self._constant.copy()
        self._params = self._constant.copy() if tracks(self._average) else None
        self._steps = 0
        for _ in range(self._kind.warm_up):
            self.refill()
            self()
        form = self._average._method.sending.encoding if self._kind.form else ""
        if form != self._kind.form:
            raise RuntimeError(f"the step {kind!r} sends the form {form!r}")

    def refill(self) -> None:
        """Write the input of the next step."""
        self._steps += 1
        fresh = self._noise[self._steps % _SHIFTS * _SHIFT :][: self._vector.size]
        if self._kind.noise == 1:
            self._vector[:] = fresh
        else:
            np.add(self._constant, fresh, out=self._vector)
        self.result = self._vector

    def __call__(self) -> None:
        """Take the step."""
        average, is_in_place = self._average, self._kind.is_in_place
        out = self._vector if is_in_place else None
        if self._params is None:
            self.result = average(self._vector, out=out)
        else:
            self.result = average.gradients(self._vector, at=self._params, out=out)
            self._params = average(self._params, out=self._params if is_in_place else None)
