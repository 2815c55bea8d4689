"""``bits="auto"``: times a few steps and the link, watches for zeros, and agrees on the bits.

The choice stays open while only the zeros of the gradients speak for an exact sum. They may fill up
later, as when the body of a model is unfrozen. So a *look* samples one step now and then, and the
next step prices its zeros with the timings of the trial. FSDP2 leaves frozen modules out. If the
rest was too small to be compressed, the looks wait for gradients on which a trial can run.
"""

import contextlib
import math
import time
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from paropt_hpc._util.tensors import as_array
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.zero_estimate import Sample, sample_of
from paropt_hpc.exchange.choose_bits import STEPS, WHOLE, Costs, overhead
from paropt_hpc.exchange.quantized.quantizer import Passes
from paropt_hpc.kernels.few_bits import ROW, nbytes, padded
from paropt_hpc.torch.backend.process_group import ParoptProcessGroup
from paropt_hpc.torch.compression import streams
from paropt_hpc.torch.compression.streams import Lane

BITS = 4  # during the trial
_UNTIMED, _TIMED = 2, 5  # steps; DDP builds its buckets in the first two
_SAMPLED = 3  # the last ones; after weights that start at zero, the first gradients are zero too
_PROBE_BYTES = (1 << 16, 1 << 18, 1 << 20, 1 << 22, 1 << 24)
_PROBE_SECONDS = 0.03  # a transfer this long is no longer a burst
_PASS_ENTRIES = 1 << 22
_MIN_GAIN = 1.1  # a smaller one is within the error of the prediction

# The steps until the next look, by the number of dense looks in a row so far. They are uneven, so
# that no periodic dense step meets all looks. Their sum limits the delay after a thaw.
_PAUSES = 64, 7, 18, 11, 20, 13, 16, 21
_TIMINGS = "compute", "window", "passes", "entries", "itemsize", "bandwidth", "latency", "parts"
_NO_TIMINGS = (0.0,) * len(_TIMINGS)
NUMBERS = 3 + len(_TIMINGS)  # of a state, none negative, so a maximum hands them to added ranks


class Clock:
    """Marks moments in the work of a device: by events on its stream, since the host runs ahead."""

    def __init__(self, device: torch.device) -> None:
        self._device, self._streams = device, streams.streams_of(device)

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


class BitsTuner:
    """The times of the first steps on this rank.

    In these steps no exchange overlaps the backward pass. It would lengthen the computation: by
    its share of a core, or by filling the queue of a GPU until the host blocks. `overlaps` tells
    whether exchanges will afterwards. `zeros` has samples of the gradients of each of the last
    steps, if an exact sum would skip their zeros.
    """

    def __init__(self, device: torch.device) -> None:
        self._device, self._clock, self.overlaps = device, Clock(device), True
        self._steps: list[tuple[Any, list[tuple[Any, Any]]]] = []  # its start, and its exchanges
        self.zeros: list[list[Sample]] = [[] for _ in range(_SAMPLED)]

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
        ended = self._clock.mark()
        self._clock.between(began, ended)  # FSDP2 runs the jobs on its own stream, not on a lane's
        self._steps[-1][1].append((began, ended))

    def sample(self, gradients: Tensor, group: dist.ProcessGroup) -> None:
        """Note the zeros of a vector that the group would otherwise sum whole; local."""
        left = _UNTIMED + _TIMED - len(self._steps)
        if left < _SAMPLED and _may_skip_zeros(gradients, group):
            with self.exchange([]):  # which keeps it out of the time of the computation
                self.zeros[left] += zeros_of(gradients, group, sum(map(len, self.zeros)))

    def costs(
        self, comm: Communicator, lane: Lane, codec: Passes, chunks: Sequence[tuple[int, int]]
    ) -> Costs:
        """Return the costs of the slowest rank, for chunks of (entries, itemsize); collective."""
        entries, count = sum(n for n, _ in chunks), max(1, len(chunks))
        share = entries / lane.nodes.shares
        latency, bandwidth = time_link(comm, lane, self._device)
        passes = count * time_passes(lane, codec, int(share / count), self._device)
        itemsize = sum(n * size for n, size in chunks) / max(1, entries)
        own = *self._seconds(), passes, share, itemsize
        compute, window, passes, share, itemsize = comm.gather_vectors(own).max(0).tolist()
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
            whole_overlaps=not streams.is_host(self._device),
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


def _may_skip_zeros(gradients: Tensor, group: dist.ProcessGroup) -> bool:
    """Other backends, and those behind ours for other devices, send zeros like any number."""
    return isinstance(group, ParoptProcessGroup) and gradients.is_cpu


def zeros_of(gradients: Tensor, group: dist.ProcessGroup, seed: int) -> list[Sample]:
    """Return a sample of a vector, or none if the group's exact sum would send its zeros."""
    return [sample_of(as_array(gradients), seed)] if _may_skip_zeros(gradients, group) else []


def time_link(all_ranks: Communicator, lane: Lane, device: torch.device) -> tuple[float, float]:
    """Return latency and bandwidth of a rank while all send to their peers; collective."""
    nodes = lane.nodes

    def seconds(total: int) -> float:
        each = total // (nodes.count - 1)
        buffers = torch.ones(1 + nodes.count, each, dtype=torch.uint8, device=device)
        own, *incoming = map(lane.view, buffers)
        all_ranks.barrier()
        began = time.perf_counter()
        if nodes.local_rank < nodes.shares:
            lane.start(lambda: lane.peers.swap([own] * nodes.count, incoming))
            lane.wait()
        return float(all_ranks.gather_scalars(time.perf_counter() - began).max())

    latency = min(seconds(16 * lane.nodes.count) for _ in range(3))
    for total in _PROBE_BYTES:
        if (transfer := min(seconds(total), seconds(total)) - latency) >= _PROBE_SECONDS:
            break
    return latency, total / max(transfer, 1e-6)


def time_passes(lane: Lane, passes: Passes, entries: int, device: torch.device) -> float:
    """Return the seconds of this rank's passes over a chunk of which it has so many entries."""
    clock, owners = Clock(device), lane.nodes.count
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


def choice(bits: float, steps: float, *, knows_optimizers: bool, is_final: bool = True) -> str:
    """Return the start of the line: the bits, and their cost in steps."""
    text = f"sending {'uncompressed gradients' if bits == WHOLE else f'{bits} bits'}"
    if bits < 8:
        text += f", for {overhead(steps)}"
        text += "" if knows_optimizers else " (far more if Muon trains it: then give it 8 bits)"
    return f"{text}; pin it with bits={bits}" if is_final else f"{text} while they are sparse"


def explanation(
    costs: Costs, bits: float, *, knows_optimizers: bool = True, is_final: bool = True
) -> str:
    """Return one line with the choice, and the best other option if that is clearly faster."""
    text = choice(bits, costs.steps[bits], knows_optimizers=knows_optimizers, is_final=is_final) + (
        f". At {8e-6 * costs.bandwidth:,.0f} Mbit/s a step takes about "
        f"{_ms(costs.step(bits))}, and computes for {_ms(costs.compute)}"
    )
    if bits == WHOLE and costs.whole_share < 1:
        text += f"; skipping zeros leaves about {max(0.01, costs.whole_share):.0%} of the bytes"
    # One node needs at most this long for the batches of all, since it has one optimizer step.
    if (own := costs.to_loss(bits)) > costs.nodes * costs.compute:
        text += "; one machine alone would be faster"
    options = {f"bits={(best := costs.best())}": (costs.step(best), costs.steps[best])}
    if costs.steps.get(BITS) == STEPS[BITS]:  # its steps are known only for the usual optimizers
        options["PeriodicSync"] = costs.periodic_sync()
    name, (seconds, steps) = min(options.items(), key=lambda one: math.prod(one[1]))
    if (gain := own / (seconds * steps)) >= _MIN_GAIN:
        text += f"; {name} would reach a loss {gain:.1f} times as fast, for {overhead(steps)}"
    return text


def _ms(seconds: float) -> str:
    return f"{1e3 * seconds:,.0f} ms" if seconds >= 0.01 else f"{1e3 * seconds:.2g} ms"


class ZeroMonitor:
    """When to look, and what the last looks have found; local.

    `timings` come from `timings_of`, and are equal on all ranks.
    """

    def __init__(self, timings: Sequence[float] = _NO_TIMINGS) -> None:
        self._timings = list(timings)
        self._wait = _PAUSES[0]  # the steps that begin before the next look is judged
        self._dense = 0  # the looks in a row that have called for compression
        self.zeros: list[Sample] = []  # of the open look
        self.has_gradients = False  # whether that has met any that could be compressed
        self.needed_8_bits = False  # whether an optimizer did when the loaded state was saved

    @classmethod
    def from_numbers(cls, numbers: Sequence[float]) -> "ZeroMonitor":
        """Return a monitor that continues from the "numbers" of a state."""
        wait, dense, needed_8_bits, *timings = numbers
        monitor = cls(timings)
        monitor._wait = int(wait) or monitor._wait
        monitor._dense = int(dense)
        monitor.needed_8_bits = bool(needed_8_bits)
        return monitor

    def costs(self, nodes: int) -> Costs | None:
        """Return the costs of the trial, if any; the run may have resumed on other nodes since."""
        if not any(self._timings):
            return None
        timings: dict[str, Any] = dict(zip(_TIMINGS, self._timings, strict=True))
        return Costs(nodes=nodes, **timings)

    def begin_step(self) -> bool:
        """Count a step, and return whether the one before was a look."""
        self._wait -= 1
        return self._wait == 0

    def sample(self, gradients: Tensor, group: dist.ProcessGroup) -> None:
        """Note the zeros of a vector that the group is about to sum."""
        self.has_gradients = True
        self.zeros += zeros_of(gradients, group, len(self.zeros))

    @property
    def is_looking(self) -> bool:
        """Whether this step must `sample` its gradients."""
        return self._wait == 1

    def end_look(self, *, is_dense: bool) -> bool:
        """Return whether enough looks in a row have been dense."""
        self._dense = self._dense + 1 if is_dense else 0
        self._wait = _PAUSES[self._dense % len(_PAUSES)]
        self.zeros = []
        self.has_gradients = False
        return self._dense >= len(_PAUSES)

    def state_dict(self, *, needs_8_bits: bool) -> dict[str, Any]:
        """Return the state in types that ``torch.load`` accepts by default."""
        zeros = [(torch.from_numpy(masks.copy()), *sizes) for masks, *sizes in self.zeros]
        numbers = [self._wait, self._dense, needs_8_bits, *self._timings]
        return {"numbers": numbers, "zeros": zeros, "has gradients": self.has_gradients}

    def load_look(self, state: Mapping[str, Any]) -> None:
        """Continue the look that was open in this rank's state."""
        self.zeros = [Sample(masks.cpu().numpy(), *sizes) for masks, *sizes in state["zeros"]]
        self.has_gradients = state["has gradients"]

    def repeat_look(self) -> None:
        """Take an open look again in the next step, since its samples are lost."""
        self._wait = max(self._wait, 2)


def timings_of(costs: Costs) -> list[float]:
    """Return what a trial has measured."""
    return [float(getattr(costs, name)) for name in _TIMINGS]
