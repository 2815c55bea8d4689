"""``bits="auto"``: time a few steps and the link once, agree on the bits, and say why."""

import time
from itertools import pairwise
from statistics import median
from typing import Any

import torch

from paropt_hpc.comm import Communicator
from paropt_hpc.exchange.few_bits_cost import WHOLE, Costs
from paropt_hpc.kernels.few_bits import nbytes
from paropt_hpc.torch.hooks.few_bits.lanes import Lane

BITS = 4  # during the trial
_UNTIMED, _TIMED = 2, 5  # steps; DDP builds its buckets in the first two
_PROBE_BYTES = (1 << 16, 1 << 18, 1 << 20, 1 << 22, 1 << 24)
_PROBE_SECONDS = 0.03  # a transfer this long is no longer a burst
_PASS_ENTRIES = 1 << 22


class Trial:
    """The times of the first steps on this rank."""

    def __init__(self) -> None:
        self._begun: list[float] = []
        self._waited: list[float] = []
        self._windows: list[float] = []

    def begin_step(self, seconds_waited: float) -> bool:
        """Note that the first gradients of a step are there; return whether the trial is over."""
        self._begun.append(time.perf_counter())
        self._waited.append(seconds_waited)
        return len(self._begun) > _UNTIMED + _TIMED

    def end_backward(self) -> None:
        """Note that the last gradients of a step are there."""
        self._windows.append(time.perf_counter() - self._begun[-1])

    def seconds(self) -> tuple[float, float]:
        """Return the seconds of computing in a step, and those in which gradients can travel."""
        busy = [begun - waited for begun, waited in zip(self._begun, self._waited, strict=True)]
        steps = [after - before for before, after in pairwise(busy)]
        return median(steps[_UNTIMED:]), median(self._windows[_UNTIMED:] or [0.0])


def time_link(everybody: Communicator, lane: Lane, device: torch.device) -> tuple[float, float]:
    """Return latency and bandwidth of a rank while all send to their peers; collective."""
    nodes = lane.nodes

    def seconds(total: int) -> float:
        each = total // (nodes.count - 1)
        buffers = torch.zeros(1 + nodes.count, each, dtype=torch.uint8, device=device)
        own, *incoming = map(lane.view, buffers)
        everybody.barrier()
        began = time.perf_counter()
        if nodes.place < nodes.shares:
            lane.start(lambda: lane.peers.swap([own] * nodes.count, incoming))
            lane.wait()
        return float(everybody.gather_scalars(time.perf_counter() - began).max())

    latency = min(seconds(16 * lane.nodes.count) for _ in range(3))
    for total in _PROBE_BYTES:
        if (transfer := min(seconds(total), seconds(total)) - latency) >= _PROBE_SECONDS:
            break
    return latency, total / max(transfer, 1e-6)


def time_passes(lane: Lane, entries: int, device: torch.device) -> float:
    """Return the seconds in which this rank encodes and decodes so many entries."""
    passes, n = lane.passes, max(256, min(entries, _PASS_ENTRIES) // 256 * 256)
    generator = torch.Generator().manual_seed(0)  # the script's random numbers stay as they are
    gradient: Any = [
        lane.view(torch.randn(n, generator=generator, dtype=torch.float32, device="cpu").to(device))
    ]
    residual, square, times = passes.zeros(n), passes.zeros(n), []
    for _ in range(3):
        lane.wait()
        began, message = time.perf_counter(), passes.buffer(0, nbytes(n, BITS))
        passes.encode(gradient, residual, square, BITS, message)
        passes.decode(message, square, BITS, 1.0, gradient)
        lane.wait()
        times.append(time.perf_counter() - began)
    return min(times) * entries / n


def explanation(costs: Costs, bits: int, *, knows_optimizers: bool = True) -> str:
    """Return one line with the measurements, the choice, and how to pin it."""
    choice = "whole gradients" if bits == WHOLE else f"{bits} bits"
    text = (
        f"a step computes for {_ms(costs.compute)}, the link carries "
        f"{8e-6 * costs.bandwidth:,.0f} Mbit/s with {_ms(costs.latency)} of latency; sending "
        f"{choice}, predicted {_ms(costs.step(bits))} a step"
    )
    if bits != WHOLE:
        text += f" ({_ms(costs.step(WHOLE))} with whole gradients)"
    if bits < 8:
        text += f", for about {costs.steps[bits] - 1:.0%} more steps"
        text += "" if knows_optimizers else " (far more if Muon trains it: then give it 8 bits)"
    text += f"; pin it with bits={bits}"
    if accumulation := costs.accumulation():
        seconds, steps = costs.periodic_sync()
        text += (
            f"; even 2 bits wait {_ms(costs.waiting(2))} a step: accumulating {accumulation[0]} "
            f"batches would take {_ms(accumulation[1])} a batch, and PeriodicSync {_ms(seconds)} a "
            f"step for about {steps:.1f} times the steps"
        )
    return text


def _ms(seconds: float) -> str:
    return f"{1e3 * seconds:,.0f} ms" if seconds >= 0.01 else f"{1e3 * seconds:.2g} ms"
