"""The passes of `compress_gradients` on this machine's GPU, beside those in plain PyTorch.

Importing this module imports PyTorch.
"""

from functools import partial

import torch

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.launcher import local_device
from paropt_hpc.exchange.few_bits import RATE, SURGE
from paropt_hpc.experiments.bench.timing import Call, Seconds, Timer
from paropt_hpc.kernels.few_bits import nbytes, padded
from paropt_hpc.torch.compression import gpu
from paropt_hpc.torch.compression.passes import TorchPasses
from paropt_hpc.torch.compression.trial import BITS, Clock

_OWNERS = 4


def device_of(comm: Communicator) -> torch.device | None:
    """Return this rank's GPU; None if PyTorch has none."""
    if not torch.cuda.is_available():
        return None
    number = local_device(comm, torch.cuda.device_count())
    torch.cuda.set_device(number)
    return torch.device("cuda", number)


class Compression:
    """Chooses and checks the passes as `compress_gradients` does; creation is collective.

    Attributes
    ----------
    line : str
        Says which passes a training would use, and why.
    has_kernels : bool
        Whether they are our CUDA kernels; otherwise there is nothing to compare.
    """

    def __init__(self, comm: Communicator, timer: Timer, device: torch.device) -> None:
        self._timer, self._device = timer, device
        self._passes, self.line = gpu.passes_for(device, comm)
        self.has_kernels = isinstance(self._passes, gpu.KernelPasses)

    def measure(self, n: int) -> None:
        """Time the work of one of four nodes on a gradient of about n entries; collective."""
        n = _OWNERS * padded(n // _OWNERS)
        fresh = torch.randn(n, device=self._device)
        gradient = fresh.clone()
        self._timer.case(
            f"GPU compress_gradients, {n:,}",
            {f"{BITS} bits": self._step(self._passes, gradient)},
            {"plain PyTorch": self._step(TorchPasses(self._device), gradient)},
            moved=4 * n,
            before=partial(gradient.copy_, fresh),
        )

    def _step(self, passes: TorchPasses, gradient: torch.Tensor) -> Call:
        n, clock = len(gradient), Clock(self._device)
        square, message = passes.zeros(n), passes.buffer(0, nbytes(n, BITS))
        combined = passes.buffer(1, len(message) // _OWNERS)

        def step() -> Seconds:
            began = clock.mark()
            passes.encode([gradient], None, square, BITS, message)
            passes.combine(message, None, square[: n // _OWNERS], BITS, combined)
            passes.decode(message, square, BITS, RATE, [gradient], surge=SURGE)
            return Seconds(clock.between(began, clock.mark()))

        return step
