"""Finds a DDP over all nodes that `PeriodicSync` was not shown, as inside a framework."""

import gc
from collections.abc import Iterator, Sequence

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.errors import ConfigError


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
