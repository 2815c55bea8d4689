"""Averages the chunks of one model's gradient: all that `ddp` and `hsdp` need of the exchange."""

from collections.abc import Callable, Mapping, Sequence
from statistics import median
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from paropt_hpc.comm.zero_estimate import Sample, sent_share
from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange.choose_bits import EXACTING_STEPS, MUON_STEPS, STEPS, WHOLE, Costs
from paropt_hpc.exchange.low_rank import bit_budget
from paropt_hpc.exchange.low_rank.numpy_backend import Operations
from paropt_hpc.exchange.low_rank.schedule import Schedule
from paropt_hpc.exchange.quantized.quantizer import Passes, UncheckedPasses
from paropt_hpc.torch.backend.process_group import ParoptProcessGroup
from paropt_hpc.torch.compression import auto_bits, gpu, optimizer_hooks, streams
from paropt_hpc.torch.compression.auto_bits import BitsTuner, ZeroMonitor, timings_of
from paropt_hpc.torch.compression.checks import TrainingChecks
from paropt_hpc.torch.compression.chunks import Chunk, cut
from paropt_hpc.torch.compression.cuda.codec import KernelOperations
from paropt_hpc.torch.compression.low_rank import LowRankTopK
from paropt_hpc.torch.compression.quantizer import Quantizer
from paropt_hpc.torch.compression.replica_group import Ranks
from paropt_hpc.torch.compression.streams import Job, Lane
from paropt_hpc.torch.compression.whitening import MuonMatrices
from paropt_hpc.torch.optimizers import parameters_of
from paropt_hpc.torch.private_api import copy_each, removed_loss_scale
from paropt_hpc.torch.streams import is_capturing, on_autograd_thread

_PARAMETERS, _ENTRIES = 8, 256  # several, since some may be unused or have few nonzero entries


class Samples:
    """Some entries of the last mean gradient, of `params` that are spread over the model."""

    def __init__(self, params: Mapping[str, Tensor], device: torch.device) -> None:
        names = [name for name, one in params.items() if one.numel()]
        self.params = {name: params[name] for name in names[:: _stride(len(names), _PARAMETERS)]}
        self._entries = {
            name: torch.zeros(len(_sampled(one.numel())), dtype=torch.float32, device=device)
            for name, one in self.params.items()
        }
        self._fresh: set[str] = set()  # those that no optimizer has used yet

    def record(self, means: Mapping[str, Tensor]) -> None:
        """Keep the samples of some of `params`."""
        copy_each([self._entries[name] for name in means], list(map(_sample, means.values())))
        self._fresh.update(means)

    def names_in(self, optimizer: Optimizer) -> list[str]:
        """Return those of `params` that an optimizer updates."""
        own = set(map(id, parameters_of(optimizer)))
        return [name for name, one in self.params.items() if id(one) in own]

    def factor(self, names: list[str]) -> Tensor | None:
        """Return the factor of these gradients, of shape (1,), once for each mean; else None.

        It is not finite if the samples are zero or not finite.
        """
        fresh = {name: self.params[name] for name in names if name in self._fresh}
        now = {
            name: _sample(one.grad)
            for name, one in fresh.items()
            if one.grad is not None and _has_bucket_layout(one.grad, one)
        }
        if not now:
            return None
        self._fresh -= now.keys()
        after = torch.cat([one.float() for one in now.values()])
        before = torch.cat([self._entries[name] for name in now])
        return after.abs().sum(0, keepdim=True) / before.abs().sum()


def _stride(n: int, most: int) -> int:
    """Return an odd stride: an even one would often meet only one column, or only weights."""
    return -(-n // most) | 1


def _sampled(n: int) -> range:
    return range(0, n, _stride(n, _ENTRIES))


def _sample(gradient: Tensor) -> Tensor:
    """Return a view of some entries, in the order in which they lie in memory."""
    places = _sampled(gradient.numel())
    return gradient.detach().as_strided((len(places),), (places.step,))


def _has_bucket_layout(gradient: Tensor, param: Tensor) -> bool:
    """Return whether a gradient lies as in DDP's bucket; a loop may have replaced it."""
    if gradient.layout != torch.strided:
        return False
    each = zip(param.shape, gradient.stride(), param.stride(), strict=True)
    return all(n == 1 or first == second for n, first, second in each)


class ChunkReducer:
    """The lanes, the compressors and the bits of one model.

    Whoever hands over the gradients sets `chunks` before the first step, and `unpadded_chunks`,
    which returns those of a state that release 0.4.0 has stored for the same model.
    """

    def __init__(self, ranks: Ranks, device: torch.device, bits: Any, start_steps: int) -> None:
        self.ranks, self.device, self._start_steps = ranks, device, start_steps
        self.trial = BitsTuner(device) if bits == "auto" else None  # until it has chosen
        self.bits: float = auto_bits.BITS if self.trial else bits
        self.zero_monitor: ZeroMonitor | None = None  # while only zeros keep "auto" at 32 bits
        self.lanes: list[Lane] = []
        self.chunks: list[Chunk] = []
        self.unpadded_chunks: Callable[[], list[Chunk]] = list
        self.resume: Callable[[], None] | None = None  # called once, at the start of the next step
        self._itemsizes: dict[str, int] = {}  # of the chunks that have been sent
        self._round_alike, self._has_kernels = True, False
        self._make_compressors({}, Operations(), {})

    @property
    def compressor(self) -> Quantizer | LowRankTopK:
        """The one for the current bits."""
        return self.top_k if self.bits in bit_budget.BITS else self.quantizer

    @property
    def timing(self) -> BitsTuner | None:
        """The trial, if its times decide.

        Other groups of the job may hold copies of a parameter, which stay equal only with equal
        bits. They cannot be asked, so nothing is timed then.
        """
        return self.trial if self.ranks.are_all else None

    @property
    def sampler(self) -> BitsTuner | ZeroMonitor | None:
        """The one that wants to see the zeros of this step's gradients."""
        monitor = self.zero_monitor
        return monitor if monitor and monitor.is_looking else self.timing

    def open(
        self, checks: TrainingChecks, matrices: Mapping[str, Tensor], why_not: str = ""
    ) -> bool:
        """Make the lanes and return True, unless gradients stay uncompressed; collective.

        `matrices` are the parameters by name, if each rank has their whole gradients.
        """
        ranks, self._checks = self.ranks, checks
        self._make_compressors({}, Operations(), matrices)
        if not why_not:
            self.check(self.bits)
        if ranks.agreeing().gather_scalars(ranks.nodes.count).min() == 1:
            why_not = "all ranks are on one node (PAROPT_LINK emulates several)"
        if why_not:
            ranks.say(f"gradients are summed whole, since {why_not}")
            self.use(WHOLE)
            return False
        if streams.is_host(self.device):
            self.lanes = streams.host_lanes(ranks.replicas(), ranks.nodes)
            self._make_compressors(
                {one: UncheckedPasses() for one in self.lanes}, Operations(), matrices
            )
        else:
            self._open_device(matrices)
        checks.check_bits(self.bits, whitens=self._whitens())
        self.samples = Samples(matrices, self.device)
        optimizer_hooks.register(self)
        return True

    def note(self, optimizer: Optimizer) -> Callable[[], None] | None:
        """Note the step of any optimizer: Top-k must know how the loop has clipped."""
        if self.bits not in bit_budget.BITS or not (names := self.samples.names_in(optimizer)):
            return None

        def measure() -> None:
            if (factor := self.samples.factor(names)) is not None:
                self.top_k.clipping.note(self.lanes[0].view(factor * removed_loss_scale()))

        return measure

    def check(self, bits: float) -> None:
        """Raise ConfigError if this model cannot send these bits."""
        if bits in bit_budget.BITS and not self.top_k.shapes:
            raise ConfigError(
                f"the replicas of FSDP2 need at least 2 bits, got bits={bits}: Top-k needs whole "
                "matrices, and they exchange shards; pass bits=4, or use DistributedDataParallel"
            )
        if bits in bit_budget.BITS and not (self._round_alike or self._has_kernels):
            raise ConfigError(
                f"without our CUDA kernels, bits={bits} needs devices that round matrix products "
                "alike, and those of these ranks do not; use one model of GPU with the same "
                "PyTorch and TF32 setting on all, or pass bits=4"
            )

    def needs_8_bits(self) -> bool:
        """Return whether an optimizer needs 8 bits; after a resume, the state may have to tell."""
        if self.zero_monitor and not self._checks.knows_optimizers:
            return self.zero_monitor.needed_8_bits
        return bool(self._checks.why_8_bits(whitens=self._whitens()))

    def settle(self) -> None:
        """Wait for the Top-k entries that travel between two steps; all ranks have started them."""
        for lane in self.lanes if self.bits in bit_budget.BITS else ():
            lane.wait()

    def use(self, bits: float) -> None:
        """Send these bits from the next step on, and end the choosing."""
        self.check(bits)
        self.settle()
        old, self.bits, self.trial = self.compressor, bits, None
        self.zero_monitor = None
        if bits == WHOLE or self.compressor is not old:
            old.load_state_dict({})  # frees the memory

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Let the current compressor continue from a state, and the other forget its own."""
        for one in self.quantizer, self.top_k:
            one.load_state_dict(state if one is self.compressor else {})

    def begin_step(self) -> None:
        """Prepare a backward pass, before the first of its chunks; collective."""
        if (self.bits != WHOLE or self.zero_monitor) and is_capturing(self.device):
            raise ConfigError(
                "compress_gradients needs the host in every backward pass, but a CUDA graph is "
                "capturing this one; run it eagerly, or capture a DDP without compression"
            )
        if self.resume is not None:
            resume, self.resume = self.resume, None
            resume()
        self.compressor.begin_step(self.chunks, self.bits)
        if self.zero_monitor is not None and self.zero_monitor.begin_step():
            self._reconsider(self.zero_monitor)
        if self.trial is not None and self.trial.begin_step():
            self._choose(self.trial)
        self._checks.begin_step(self._bytes_of_node)
        if self.trial is None and self.bits not in EXACTING_STEPS:
            self._checks.check_bits(self.bits, whitens=self._whitens())

    def lane_of(self, chunk: Chunk) -> Lane:
        """Return the lane that averages a chunk."""
        return self.lanes[chunk.number % len(self.lanes)]

    def job(self, chunk: Chunk, gradients: list[Tensor]) -> Job:
        """Return the job that averages a chunk; call this on the stream that will run it."""
        self._itemsizes[chunk.name] = gradients[0].itemsize
        return self.compressor.job(chunk, self.lane_of(chunk), gradients, self.bits)

    def uncompressed_bytes(self, size: int) -> int:
        """Return what this rank sends to other nodes in a ring all-reduce of so many bytes."""
        return 2 * (self.ranks.nodes.count - 1) * size // self.ranks.nodes.size

    def _open_device(self, matrices: Mapping[str, Tensor]) -> None:
        """Choose the kernels, and find out whether PyTorch's products agree on all devices.

        Whitening needs that, and Top-k without our kernels. It also creates the handles of cuBLAS
        and cuSOLVER, which belong to a thread, and may find no memory amid a backward pass.
        """
        passes, line = gpu.passes_for(self.device, self.ranks.agreeing())
        self.ranks.say(line)
        self.lanes = [streams.DeviceLane(self.ranks.group, self.ranks.nodes, self.device)]
        ops = gpu.operations_for(self.device, passes)
        self._has_kernels = isinstance(ops, KernelOperations)
        layouts = self.top_k.layouts(cut({name: x.numel()} for name, x in matrices.items()), 1)
        shapes = {one._replace(starts=()) for each in layouts.values() for one in each.stacks}
        crc = on_autograd_thread(self.device, lambda: ops.fingerprint(sorted(shapes)))
        self._round_alike = sum(self.ranks.largest([crc, -crc])) == 0
        self._make_compressors({self.lanes[0]: passes}, ops, matrices)
        self.check(self.bits)

    def _make_compressors(
        self, codecs: Mapping[Lane, Passes], ops: Operations, matrices: Mapping[str, Tensor]
    ) -> None:
        self._muon = MuonMatrices(matrices if self._round_alike else {}, ops)
        self.quantizer = Quantizer(self.ranks, codecs, self._muon)
        self.top_k = LowRankTopK(self.ranks, ops, matrices, self._start_steps)

    def _bytes_of_node(self) -> int:
        """Return about what the ranks of a node send in one backward pass."""
        count, sizes = self.ranks.nodes.count, self._itemsizes
        if self.bits == WHOLE:
            message = sum(chunk.entries * sizes.get(chunk.name, 4) for chunk in self.chunks)
        else:
            message = self.compressor.nbytes(self.chunks, self.bits)
        return 2 * (count - 1) * message // count

    def _whitens(self) -> bool:
        return self._muon.is_searching or bool(self._muon.whiteners)

    def _whole_share(self, zeros: Sequence[Sample]) -> float:
        """Return the share of their bytes that a step's whole gradients send; collective."""
        share = 1.0
        if isinstance(self.ranks.group, ParoptProcessGroup):
            share = sent_share(self.ranks.replicas(), zeros)
        return self.ranks.largest([share])[0]

    def _steps(self) -> Mapping[float, float]:
        """Return the steps to a loss by bits, for the optimizers of all ranks; collective."""
        needs_8_bits, has_muon = self.ranks.largest([self.needs_8_bits(), self._muon.has_any])
        return EXACTING_STEPS if needs_8_bits else MUON_STEPS if has_muon else STEPS

    def _choose(self, timed: BitsTuner) -> None:
        """End the trial; collective."""
        sizes = [(one.entries, self._itemsizes.get(one.name, 0)) for one in self.chunks]
        sent = [(entries, itemsize) for entries, itemsize in sizes if itemsize]
        if not self.ranks.largest([bool(sent)])[0]:  # all modules are too small
            self.use(WHOLE)
            self.zero_monitor = ZeroMonitor() if self.ranks.are_all else None
            return
        steps, knows = self._steps(), self._checks.knows_optimizers
        if self.timing is None:
            self.use(max(auto_bits.BITS, min(steps)))
            self.ranks.say(auto_bits.choice(self.bits, steps[self.bits], knows_optimizers=knows))
            return
        costs = self._costs(timed, sent, steps)
        self.use(self._best(costs))
        if self.bits == WHOLE and self._best(costs._replace(whole_share=1)) != WHOLE:
            self.zero_monitor = ZeroMonitor(self.ranks.largest(timings_of(costs)))
        is_final = self.zero_monitor is None
        self.ranks.say(
            auto_bits.explanation(costs, self.bits, knows_optimizers=knows, is_final=is_final)
        )

    def _costs(
        self, timed: BitsTuner, sent: Sequence[tuple[int, int]], steps: Mapping[float, float]
    ) -> Costs:
        """Return the costs of a trial that has sent chunks of (entries, itemsize); collective."""
        lane, schedules = self.lanes[0], {}
        # The work of Top-k follows from that of 4 bits, by a ratio that is known only for CPUs.
        for bits in bit_budget.BITS if self.top_k.shapes and streams.is_host(self.device) else ():
            layouts = self.top_k.layouts(self.chunks, bits).values()
            schedules[bits] = Schedule(layouts, bits, 0, overlaps=True)
        steps = {bits: steps[bits] for bits in steps if bits >= 2 or bits in schedules}
        costs = timed.costs(self.ranks.agreeing(), lane, self.quantizer.codecs[lane], sent)
        share = median(map(self._whole_share, timed.zeros))  # a rare dense step must not decide
        return costs._replace(steps=steps, schedules=schedules, whole_share=share)

    def _best(self, costs: Costs) -> int:
        """Return the harmless bits that reach a loss soonest, as rank 0 sees it; collective."""
        return int(self.ranks.agreeing().gather_scalars(costs.best(costs.harmless()))[0])

    def _reconsider(self, monitor: ZeroMonitor) -> None:
        """Judge a look, and compress if the gradients have become dense for good; collective."""
        has_gradients = bool(self.ranks.largest([monitor.has_gradients])[0])
        if (costs := monitor.costs(self.ranks.nodes.count)) is None:
            if monitor.end_look(is_dense=has_gradients):
                self.use(auto_bits.BITS)
                self.trial = BitsTuner(self.device)
                self.trial.overlaps = not streams.is_host(self.device)  # as always with FSDP2
            return
        steps = self._steps()
        bits = self._best(costs._replace(steps=steps, whole_share=self._whole_share(monitor.zeros)))
        if monitor.end_look(is_dense=has_gradients and bits != WHOLE):
            self.use(bits)
            line = auto_bits.choice(
                bits, steps[bits], knows_optimizers=self._checks.knows_optimizers
            )
            self.ranks.say(f"the gradients have become dense; now {line}")
