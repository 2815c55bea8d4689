"""Finds what crosses nodes in every step beside `PeriodicSync`: a hidden DDP or other collectives.

Each makes the training wait for the link, which `PeriodicSync` otherwise hides.
"""

import gc
import logging
from collections.abc import Collection, Iterator, Sequence

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.errors import ConfigError
from paropt_hpc.torch import traffic_check

_log = logging.getLogger(__name__)


class HiddenTraffic:
    """Watches the first steps of one rank, whose node has the global ranks `node`."""

    def __init__(self, node: Collection[int], few_bits: str) -> None:
        self._traffic, self._few_bits = traffic_check.Traffic(node), few_bits

    def step(self, bytes_sent: int) -> None:
        """Note the end of a step, and the bytes that `PeriodicSync` has sent so far."""
        sources, own_bytes = self._traffic.step(bytes_sent) or ([], 0.0)
        for source in sources:
            _log.warning(
                "PeriodicSync: in every step %s (%s) makes %.3g collective call(s) between nodes, "
                "on %s bytes beside the %s that PeriodicSync sends, and waits for the link; %s. "
                "If it must stay, consider %s",
                *(source.module, ", ".join(source.functions), source.calls),
                *(f"{source.nbytes:,}", f"{own_bytes:,.0f}", source.remedy, self._few_bits),
            )


class HiddenDDP:
    """Watches the wrappers that average some parameters over all of `ranks`.

    One that merely exists, such as that of a warm-up, does no harm.
    """

    def __init__(self, params: Sequence[Tensor], ranks: Sequence[int]) -> None:
        self._params, self._ranks = set(params), set(ranks)
        self._searched = self._averaged = False

    def check(self) -> None:
        """Raise ConfigError if one has averaged gradients since the first call."""
        if self._averaged:
            raise ConfigError(
                "a DistributedDataParallel around this model still sends whole gradients between "
                "nodes; give it process_group=node_group() and pass it to PeriodicSync, or in a "
                "framework call use_periodic_sync of paropt_hpc.torch.integrations"
            )
        if not self._searched:
            self._searched = True
            # A module does not know its wrapper, but every object refers to its class.
            kinds = set(_with_subclasses(DistributedDataParallel))
            for one in gc.get_referrers(*kinds):
                if type(one) in kinds and self._concerns(one):
                    one.register_forward_pre_hook(self._note)

    def _concerns(self, wrapper: DistributedDataParallel) -> bool:
        if self._params.isdisjoint(wrapper.parameters()):
            return False
        return self._ranks.issubset(dist.get_process_group_ranks(wrapper.process_group))

    def _note(self, wrapper: DistributedDataParallel, _: object) -> None:
        self._averaged |= torch.is_grad_enabled() and wrapper.require_backward_grad_sync


def _with_subclasses(kind: type[object]) -> Iterator[type]:
    yield kind
    for subclass in kind.__subclasses__():
        yield from _with_subclasses(subclass)
