"""Warns once if other traffic fills the link, or if the optimizer needs more bits than are sent."""

import weakref
from collections.abc import Callable, Mapping, Sequence

import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from paropt_hpc.exchange.choose_bits import MUON_STEPS
from paropt_hpc.torch.compression import optimizer_hooks
from paropt_hpc.torch.compression.replica_group import Ranks
from paropt_hpc.torch.private_api import version
from paropt_hpc.torch.traffic_check import Source, Traffic

_DDP = "torch.nn.parallel.distributed"
_WATCHED_PASSES = 5
_MIN_ACCUMULATED = 3  # passes for one step, from which the needless ones outweigh the other
_REPEATS = 3  # steps in a row with that many; a scaler skips some steps


class TrainingChecks:
    """Watches the training of some parameters.

    `no_sync` tells how to accumulate gradients with a single exchange. `buffers` has the bytes of
    those that DDP broadcasts in every step, and `option` names its argument that stops this.
    """

    def __init__(
        self,
        ranks: Ranks,
        params: Callable[[], Sequence[Tensor]],
        no_sync: str,
        buffers: Mapping[str, int] | None = None,
        option: str = "",
        model: nn.Module | None = None,
    ) -> None:
        modules, kinds = [] if model is None else model.modules(), nn.Embedding | nn.EmbeddingBag
        self._tables = [one for one in modules if isinstance(one, kinds) and not one.sparse]
        self._ranks, self._params, self._no_sync = ranks, params, no_sync
        self._buffers, self._option = dict(buffers or {}), option
        self._traffic = Traffic(set(range(dist.get_world_size())) - ranks.elsewhere, share=0.5)
        self._passes = self._bytes = self._optimizer_steps = 0
        self._accumulation = _Accumulation()
        self._examined = weakref.WeakKeyDictionary[Optimizer, int]()  # with so many groups
        self._lbfgs = self._muon = ""  # the names of such optimizers
        self._said: set[str] = set()
        self.knows_optimizers = False  # whether it has seen a step on them, and not on copies
        optimizer_hooks.register(self)

    def note(self, optimizer: Optimizer) -> None:
        """Note the step of any optimizer."""
        self._optimizer_steps += 1
        if self._examined.get(optimizer) == len(optimizer.param_groups):
            return  # a script may add a group when it unfreezes parameters
        self._examined[optimizer] = len(optimizer.param_groups)
        own, name = set(map(id, self._params())), type(optimizer).__name__
        for group in optimizer.param_groups:
            if not own.isdisjoint(map(id, group["params"])):
                self.knows_optimizers = True
                self._lbfgs = name if optimizer_hooks.is_lbfgs(optimizer) else self._lbfgs
                self._muon = name if optimizer_hooks.is_muon(optimizer, group) else self._muon

    def why_8_bits(self, *, whitens: bool) -> str:
        """Return why an optimizer of these parameters needs 8 bits; empty if none does."""
        if self._lbfgs:
            return f"{self._lbfgs} learns the curvature from differences of gradients"
        if self._muon and not whitens:
            return f"{self._muon} weighs all directions alike, and its gradients are not whitened"
        return ""

    def check_bits(self, bits: float, *, whitens: bool) -> None:
        """Warn if these bits, fewer than 8, mislead an optimizer."""
        if bits == 2 and any(one.weight.requires_grad for one in self._tables):
            self._say_once(
                "embedding",
                "2 bits have no code for zero, so the unused rows of an embedding get noise, which "
                "Adam turns into full steps and which can ruin the model; pass bits=3 or bits=1",
            )
        if bits < 2 and self._muon and not self._lbfgs:
            self._say_once(
                "Muon",
                f"{self._muon} weighs all directions alike, also those that arrive late, so even "
                f"with bits=1 it needs about {MUON_STEPS[1] - 1:.0%} more steps; bits=4 needs "
                f"{MUON_STEPS[4] - 1:.0%}",
            )
        elif reason := self.why_8_bits(whitens=whitens):
            self._say_once(
                "optimizer",
                f"{reason}, so at {bits} bits it follows the rounding error and needs far more "
                "steps; pass bits=8, or set state.bits = 8 on all ranks before it begins",
            )

    def begin_step(self, bytes_of_node: Callable[[], int]) -> None:
        """Note a backward pass that exchanges gradients, of about so many bytes for a node."""
        if not self._ranks.speaks:
            return
        self._passes += 1
        if self._passes <= _WATCHED_PASSES:
            self._bytes += bytes_of_node()
            if found := self._traffic.step(self._bytes):
                self._name_traffic(*found)
        # Fused optimizers leave the version of a parameter as it is, and a loop may have none.
        params = self._params()
        progress = self._optimizer_steps, version(params[0]), version(params[-1])
        if passes := self._accumulation.count(progress):
            self._say_once(
                "accumulation",
                f"{passes} backward passes exchange gradients for each step of the optimizer, "
                f"which sends {passes} times the bytes; {self._no_sync}",
            )

    def _name_traffic(self, sources: list[Source], own_bytes: float) -> None:
        beside = f"beside the {own_bytes:,.0f} of the gradients"
        if (total := sum(self._buffers.values())) > own_bytes:
            largest = max(self._buffers, key=self._buffers.__getitem__)
            self._ranks.say(
                f"in every step DDP broadcasts {total:,} bytes of buffers, {beside}; the largest "
                f"is {largest}. If they are constant, give DDP {self._option}=False (in Trainer: "
                "ddp_broadcast_buffers=False)"
            )
        for source in sources:
            # DDP broadcasts its buffers from C++, which only some backends show.
            if source.nbytes > own_bytes and source.module != _DDP:
                self._ranks.say(
                    f"{source.module} ({', '.join(source.functions)}) sends {source.nbytes:,} "
                    f"bytes a step between nodes, {beside}; {source.remedy}"
                    + " (node_group is in paropt_hpc.torch)"
                    * ("node_group" in source.remedy)
                )

    def _say_once(self, topic: str, text: str) -> None:
        if topic not in self._said:
            self._said.add(topic)
            self._ranks.say(text)


class _Accumulation:
    """Counts the backward passes between changes of the parameters."""

    def __init__(self) -> None:
        self._progress: object = None
        self._passes = self._repeats = 0

    def count(self, progress: object) -> int:
        """Note a pass; `progress` changes with the parameters. Return the passes of a step, or 0.

        They are returned only if several steps in a row have had too many.
        """
        if progress == self._progress:
            self._passes += 1
            return 0
        passes, self._passes, self._progress = self._passes, 1, progress
        self._repeats = self._repeats + 1 if passes >= _MIN_ACCUMULATED else 0
        return passes if self._repeats >= _REPEATS else 0
