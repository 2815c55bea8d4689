"""Averages the parts of one model's gradient: all that `ddp` and `hsdp` need of the exchange."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange.few_bits_cost import EXACTING_STEPS, MUON_STEPS, STEPS, WHOLE
from paropt_hpc.exchange.top_k import plan
from paropt_hpc.torch.hooks.few_bits import gpu, lanes, trial
from paropt_hpc.torch.hooks.few_bits.advice import Advisor
from paropt_hpc.torch.hooks.few_bits.lanes import Lane
from paropt_hpc.torch.hooks.few_bits.muon_matrices import MuonMatrices
from paropt_hpc.torch.hooks.few_bits.parts import Part
from paropt_hpc.torch.hooks.few_bits.ranks import Ranks
from paropt_hpc.torch.hooks.few_bits.rule import FewBitRule, Job, Rule
from paropt_hpc.torch.hooks.few_bits.top_k import TopKRule


class Averager:
    """The lanes, the rules and the bits of one model.

    Attributes
    ----------
    parts : list of Part
        Whoever hands over the gradients sets them before the first step.
    unpadded_parts : list of Part
        Those of a state that release 0.4.0 has stored for the same model.
    trial : Trial or None
        While ``"auto"`` has not chosen the bits.
    resume : callable or None
        Is called once, at the start of the next step.
    """

    def __init__(self, ranks: Ranks, device: torch.device, bits: Any, start_steps: int) -> None:
        self.ranks, self.device, self._start_steps = ranks, device, start_steps
        self.trial = trial.Trial(device) if bits == "auto" else None
        self.bits: float = trial.BITS if self.trial else bits
        self.lanes: list[Lane] = []
        self.parts: list[Part] = []
        self.unpadded_parts: list[Part] = []
        self.resume: Callable[[], None] | None = None
        self._itemsizes: dict[str, int] = {}  # of the parts that have been sent
        self._make_rules({})

    @property
    def rule(self) -> Rule:
        """The one for the current bits."""
        return self._top_k if self.bits in plan.BITS else self._few_bits

    def open(self, advisor: Advisor, matrices: Mapping[str, Tensor], why_not: str = "") -> bool:
        """Make the lanes and return True, unless gradients stay uncompressed; collective.

        `matrices` are the parameters by name, if each rank has their whole gradients.
        """
        ranks, self._advisor = self.ranks, advisor
        self._make_rules(matrices)
        if not why_not:
            self.check(self.bits)
        if ranks.agreeing().gather_scalars(ranks.nodes.count).min() == 1:
            why_not = "all ranks are on one node (PAROPT_LINK emulates several)"
        if why_not:
            ranks.say(f"gradients are summed whole, since {why_not}")
            self.use(WHOLE)
            return False
        if lanes.is_host(self.device):
            self.lanes = lanes.host_lanes(ranks.replicas(), ranks.nodes)
        else:
            passes, line = gpu.passes_for(self.device, ranks.agreeing())
            ranks.say(line)
            self.lanes = [lanes.DeviceLane(ranks.group, ranks.nodes, self.device, passes)]
            if self.bits in plan.BITS:  # amid a backward pass its solver may find no memory
                torch.linalg.qr(torch.eye(2, dtype=torch.float32, device=self.device))
        return True

    def check(self, bits: float) -> None:
        """Raise ConfigError if this model cannot send these bits."""
        if bits in plan.BITS and not self._top_k.shapes:
            raise ConfigError(
                f"the replicas of FSDP2 need at least 2 bits, got bits={bits}: Top-k needs whole "
                "matrices, and they exchange shards; pass bits=4, or use DistributedDataParallel"
            )

    def use(self, bits: float) -> None:
        """Send these bits from the next step on, and end the trial."""
        self.check(bits)
        old, self.bits, self.trial = self.rule, bits, None
        if bits == WHOLE or self.rule is not old:
            old.load_state_dict({})  # frees the memory

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Let the current rule continue from a state, and the other forget its own."""
        for rule in self._few_bits, self._top_k:
            rule.load_state_dict(state if rule is self.rule else {})

    def begin_step(self) -> None:
        """Prepare a backward pass, before the first of its parts; collective."""
        if self.resume is not None:
            resume, self.resume = self.resume, None
            resume()
        self.rule.begin_step(self.parts, self.bits)
        if self.trial is not None and self.trial.begin_step():
            self._choose(self.trial)
        self._advisor.begin_step(self._bytes_of_node)
        if self.trial is None and self.bits not in EXACTING_STEPS:
            self._advisor.check_optimizer(self.bits, whitens=self._whitens())

    def job(self, part: Part, gradients: list[Tensor]) -> tuple[Lane, Job]:
        """Return the lane of a part, and the job that replaces its gradients by their mean."""
        lane = self.lanes[part.number % len(self.lanes)]
        self._itemsizes[part.name] = gradients[0].itemsize
        return lane, self.rule.job(part, lane, gradients, self.bits)

    def uncompressed_bytes(self, size: int) -> int:
        """Return what this rank sends to other nodes in a ring all-reduce of so many bytes."""
        return 2 * (self.ranks.nodes.count - 1) * size // self.ranks.nodes.size

    def _make_rules(self, matrices: Mapping[str, Tensor]) -> None:
        self._muon = MuonMatrices(dict(matrices))
        self._few_bits = FewBitRule(self.ranks, self._muon)
        self._top_k = TopKRule(self.ranks, matrices, self._start_steps)

    def _bytes_of_node(self) -> int:
        """Return about what the ranks of a node send in one backward pass."""
        count, sizes = self.ranks.nodes.count, self._itemsizes
        if self.bits == WHOLE:
            message = sum(part.entries * sizes.get(part.name, 4) for part in self.parts)
        else:
            message = self.rule.nbytes(self.parts, self.bits)
        return 2 * (count - 1) * message // count

    def _whitens(self) -> bool:
        return self._muon.is_searching or bool(self._muon.whiteners)

    def _choose(self, timed: trial.Trial) -> None:
        """End the trial; collective."""
        sizes = [(one.entries, self._itemsizes.get(one.name, 0)) for one in self.parts]
        sent = [(entries, itemsize) for entries, itemsize in sizes if itemsize]
        exacting = self._advisor.exacting_optimizer(whitens=self._whitens())
        any_sent, is_exacting = self.ranks.largest([bool(sent), bool(exacting)])
        if not any_sent:  # all modules are too small
            self.use(WHOLE)
            return
        steps = EXACTING_STEPS if is_exacting else MUON_STEPS if self._muon.whiteners else STEPS
        steps = {bits: steps[bits] for bits in steps if bits not in plan.BITS or self._top_k.shapes}
        costs = timed.costs(self.ranks.agreeing(), self.lanes[0], sent)._replace(steps=steps)
        # Other groups of the job may hold copies of a parameter, which stay equal only with equal
        # bits. They cannot be asked, so their timings must not decide.
        among: Sequence[float] = costs.harmless() if self.ranks.are_all else [max(4, min(steps))]
        self.use(int(self.ranks.agreeing().gather_scalars(costs.best(among))[0]))
        knows = self._advisor.knows_optimizers
        self.ranks.say(trial.explanation(costs, self.bits, knows_optimizers=knows))
