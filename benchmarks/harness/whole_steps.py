"""Steps of the methods, of `rtol` and of `compress_gradients`, with inputs that suit each."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from harness.timing_loops import allow_timing_loops, tracks
from paropt_hpc import Averager
from paropt_hpc.comm import Communicator

__all__ = ["KINDS", "RESNET", "AveragerStep", "ResNetExchange"]

RESNET = "compress_gradients"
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


class ResNetExchange:
    """The jobs that the lanes of `compress_gradients` run for a ResNet-18 in 4 bits.

    It needs a process group and PAROPT_LINK. `when_done` runs on each lane after its last job.
    """

    def __init__(self, when_done: Callable[[], object] = lambda: None) -> None:
        import torch

        from paropt_hpc.torch import compress_gradients

        model = torch.nn.parallel.DistributedDataParallel(_resnet_parameters())
        self._state = compress_gradients(model, bits=4)
        self._lanes = self._state.averager.lanes
        self._when_done = when_done
        for _ in range(3):
            model().backward()
        self._jobs: list[Any] = []
        for lane in self._lanes:
            lane.average = partial(self._noted, lane.average)
        model().backward()
        for lane in self._lanes:
            del lane.average
        self._gradients = [one.numpy() for job in self._jobs for one in job.gradients]
        self.entries = sum(one.size for one in self._gradients)
        rng = np.random.default_rng(torch.distributed.get_rank())
        self._noise = rng.standard_normal(self.entries + _SHIFT * _SHIFTS, np.float32)
        self._steps = 0

    def _noted(self, average: Callable[[Any], int], job: Any) -> int:
        self._jobs.append(job)
        return average(job)

    def refill(self) -> None:
        """Write the gradients of the next step."""
        self._steps += 1
        at = self._steps % _SHIFTS * _SHIFT
        for one in self._gradients:
            one[:] = self._noise[at : (at := at + one.size)]

    def __call__(self) -> None:
        """Run the jobs, as at the end of a backward pass."""
        for lane in self._lanes:
            lane.hurry(True)
        for job in self._jobs:
            job.lane.start(partial(job.lane.average, job))
        for lane in self._lanes:
            lane.start(self._when_done)
        for lane in self._lanes:
            lane.wait()
            lane.hurry(False)


def _resnet_parameters() -> Any:
    """Return a module with the parameters of a ResNet-18 for ten classes, which sums them."""
    import torch

    shapes, before = [(64, 3, 3, 3), (64,), (64,)], 64
    for width in 64, 64, 128, 128, 256, 256, 512, 512:
        for inputs in before, width:
            shapes += [(width, inputs, 3, 3), (width,), (width,)]
        if width != before:
            shapes += [(width, before, 1, 1), (width,), (width,)]
        before = width

    class Parameters(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.all = torch.nn.ParameterList(map(torch.ones, [*shapes, (10, 512), (10,)]))

        def forward(self) -> torch.Tensor:
            return sum(one.square().sum() for one in self.all)

    return Parameters()
