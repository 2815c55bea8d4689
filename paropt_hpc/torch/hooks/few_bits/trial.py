"""``bits="auto"``: time a few steps and the link once, agree on the bits, and say why."""

import contextlib
import math
import time
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from statistics import median
from typing import Any

import torch

from paropt_hpc.comm import Communicator
from paropt_hpc.exchange.few_bits_cost import WHOLE, Costs
from paropt_hpc.exchange.top_k import plan
from paropt_hpc.exchange.top_k.rehearsal import rehearsal
from paropt_hpc.kernels.few_bits import ROW, nbytes, padded
from paropt_hpc.torch.hooks.few_bits import lanes
from paropt_hpc.torch.hooks.few_bits.lanes import Lane
from paropt_hpc.torch.hooks.few_bits.whitening import in_float32

BITS = 4  # during the trial
_UNTIMED, _TIMED = 2, 5  # steps; DDP builds its buckets in the first two
_PROBE_BYTES = (1 << 16, 1 << 18, 1 << 20, 1 << 22, 1 << 24)
_PROBE_SECONDS = 0.03  # a transfer this long is no longer a burst
_PASS_ENTRIES = 1 << 22
_MIN_GAIN = 1.02  # a smaller one is within the error of the prediction


class Clock:
    """Marks moments in the work of a device: by events on its stream, since the host runs ahead."""

    def __init__(self, device: torch.device) -> None:
        self._device, self._streams = device, lanes.streams_of(device)

    def mark(self) -> Any:
        """Return the moment at which the current stream will have done its work so far."""
        if not self._streams:
            return time.perf_counter()
        event = self._streams.Event(enable_timing=True)
        event.record(self._streams.current_stream(self._device))
        return event

    def between(self, first: Any, second: Any) -> float:
        """Return the seconds between two marks; waits for them."""
        if not self._streams:
            return float(second - first)
        first.synchronize()
        second.synchronize()
        return float(first.elapsed_time(second)) / 1000


class Trial:
    """The times of the first steps on this rank.

    In these steps no exchange overlaps the backward pass. It would lengthen the computation: by
    its share of a core, or by filling the queue of a GPU until the host blocks.

    Attributes
    ----------
    overlaps : bool
        Whether exchanges will overlap it afterwards.
    """

    def __init__(self, device: torch.device) -> None:
        self._device, self._clock, self.overlaps = device, Clock(device), True
        self._steps: list[tuple[Any, list[tuple[Any, Any]]]] = []  # its start, and its exchanges

    def begin_step(self) -> bool:
        """Note that the first gradients of a step are there; return whether the trial is over."""
        self._steps.append((self._clock.mark(), []))
        return len(self._steps) > _UNTIMED + _TIMED

    @contextlib.contextmanager
    def exchange(self, used: Sequence[Lane]) -> Iterator[None]:
        """Time the jobs that the block starts on some lanes, and wait for them."""
        began = self._clock.mark()
        yield
        for lane in used:
            lane.wait()
        self._steps[-1][1].append((began, self._clock.mark()))

    def costs(self, comm: Communicator, lane: Lane, parts: Sequence[tuple[int, int]]) -> Costs:
        """Return the costs of the slowest rank, for parts of (entries, itemsize); collective."""
        entries, count = sum(n for n, _ in parts), max(1, len(parts))
        share = entries / lane.nodes.shares
        latency, bandwidth = time_link(comm, lane, self._device)
        passes = count * time_passes(lane, int(share / count), self._device)
        itemsize = sum(n * size for n, size in parts) / max(1, entries)
        top_k = math.inf  # a hint is not worth ending a run for, as by a lack of memory
        with contextlib.suppress(RuntimeError):
            top_k = count / lane.nodes.shares * time_top_k(lane, entries // count, self._device)
        own = *self._seconds(), passes, share, itemsize, top_k
        compute, window, passes, share, itemsize, top_k = comm.gather_vectors(own).max(0).tolist()
        return Costs(
            compute,
            window,
            passes,
            share,
            itemsize,
            nodes=lane.nodes.count,
            bandwidth=bandwidth,
            latency=latency,
            parts=count,
            whole_overlaps=not lanes.is_host(self._device),
            top_k_passes=top_k,
        )

    def _seconds(self) -> tuple[float, float]:
        """Return the seconds of computing in a step, and those in which gradients can travel."""
        between, computing, windows = self._clock.between, [], []
        for (began, exchanges), (ended, _) in pairwise(self._steps[_UNTIMED:]):
            waits = [between(*one) for one in exchanges]
            computing.append(between(began, ended) - sum(waits))
            if exchanges:
                windows.append(between(began, exchanges[-1][0]) - sum(waits[:-1]))
        return median(computing), median(windows) if windows and self.overlaps else 0.0


def time_link(everybody: Communicator, lane: Lane, device: torch.device) -> tuple[float, float]:
    """Return latency and bandwidth of a rank while all send to their peers; collective."""
    nodes = lane.nodes

    def seconds(total: int) -> float:
        each = total // (nodes.count - 1)
        buffers = torch.zeros(1 + nodes.count, each, dtype=torch.uint8, device=device)
        own, *incoming = map(lane.view, buffers)
        everybody.barrier()
        began = time.perf_counter()
        if nodes.local_rank < nodes.shares:
            lane.start(lambda: lane.peers.swap([own] * nodes.count, incoming))
            lane.wait()
        return float(everybody.gather_scalars(time.perf_counter() - began).max())

    latency = min(seconds(16 * lane.nodes.count) for _ in range(3))
    for total in _PROBE_BYTES:
        if (transfer := min(seconds(total), seconds(total)) - latency) >= _PROBE_SECONDS:
            break
    return latency, total / max(transfer, 1e-6)


def time_passes(lane: Lane, entries: int, device: torch.device) -> float:
    """Return the seconds of this rank's passes over a part of which it has so many entries."""
    passes, clock, owners = lane.passes, Clock(device), lane.nodes.count
    owned = max(ROW, padded(min(entries, _PASS_ENTRIES) // owners))
    n, generator = owners * owned, torch.Generator().manual_seed(0)  # not the script's numbers
    values = torch.randn(n, generator=generator, dtype=torch.float32, device="cpu").to(device)
    gradient, square, times = [lane.view(values)], passes.zeros(n), []
    message, combined = passes.buffer(0, nbytes(n, BITS)), passes.buffer(1, nbytes(owned, BITS))
    for _ in range(3):
        began = clock.mark()
        passes.encode(gradient, None, square, BITS, message)
        if owners > 2:
            passes.combine(message, None, square[:owned], BITS, combined)
        passes.decode(message, square, BITS, 1.0, gradient)
        times.append(clock.between(began, clock.mark()))
    return min(times) * max(1, entries / n)


def time_top_k(lane: Lane, entries: int, device: torch.device) -> float:
    """Return the seconds of the work on a part of so many entries below 2 bits; local."""
    side, generator = math.isqrt(min(entries, _PASS_ENTRIES)), torch.Generator().manual_seed(0)
    step, clock = rehearsal(lane.top_k, [(side, side)]), Clock(device)
    values = torch.randn(side**2, generator=generator, dtype=torch.float32, device="cpu").to(device)
    times = []
    for _ in range(3):
        began = clock.mark()
        with in_float32(values):
            step(lane.view(values))
        times.append(clock.between(began, clock.mark()))
    return min(times) * entries / side**2


def explanation(costs: Costs, bits: float, *, knows_optimizers: bool = True) -> str:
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
        text += f", for {price(bits, costs.steps)}"
        text += "" if knows_optimizers else " (far more if Muon trains it: then give it 8 bits)"
    text += f"; pin it with bits={bits}"
    if (sooner := costs.best()) != bits and (gain := costs.gain(sooner, over=bits)) >= _MIN_GAIN:
        text += f"; bits={sooner} would reach a loss {gain:.2f} times as fast"
        text += f", for {price(sooner, costs.steps)}" if sooner < bits else ""
        text += f", after a start of {plan.START_STEPS} steps in more bits" if sooner < 2 else ""
    if accumulation := costs.accumulation():
        seconds, steps = costs.periodic_sync()
        text += (
            f"; with bits={sooner} a step still waits {_ms(costs.waiting(sooner))}: accumulating "
            f"{accumulation[0]} batches would take {_ms(accumulation[1])} a batch, and "
            f"PeriodicSync {_ms(seconds)} a step for about {steps:.1f} times the steps"
        )
    return text


def price(bits: float, steps: Mapping[float, float]) -> str:
    """Return what these bits cost in learning."""
    zeros = " and noise in gradients that are zero, as of pruned weights" if bits == 2 else ""
    late = " and entries that arrive some steps late" if bits < 2 else ""
    return f"about {steps[bits] - 1:.0%} more steps{zeros}{late}"


def _ms(seconds: float) -> str:
    return f"{1e3 * seconds:,.0f} ms" if seconds >= 0.01 else f"{1e3 * seconds:.2g} ms"
