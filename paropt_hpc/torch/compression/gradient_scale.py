"""Measures by what a loop multiplies its gradients between the backward pass and the optimizer."""

from collections.abc import Mapping

import torch
from torch import Tensor
from torch.optim import Optimizer

from paropt_hpc.torch.optimizers import parameters_of
from paropt_hpc.torch.private_api import copy_each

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
