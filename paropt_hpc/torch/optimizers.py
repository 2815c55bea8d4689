"""The parameters and the state of any optimizer, also inside a wrapper or sharded by ZeRO."""

from typing import Any

from torch import Tensor
from torch.optim import Optimizer


def parameters_of(*optimizers: Optimizer) -> list[Tensor]:
    """Return the parameters of all groups, in their order."""
    return [param for one in optimizers for group in one.param_groups for param in group["params"]]


def innermost(optimizer: Optimizer) -> Optimizer:
    """Return the optimizer inside the wrappers of frameworks."""
    inner = getattr(optimizer, "optimizer", None)
    return innermost(inner) if isinstance(inner, Optimizer) else optimizer


def is_zero(optimizer: object) -> bool:
    """Return whether it is a ``ZeroRedundancyOptimizer``."""
    return hasattr(optimizer, "consolidate_state_dict") and hasattr(optimizer, "optim")


def state_of(optimizer: Any) -> Any:
    """Return the ``state_dict``; of a ``ZeroRedundancyOptimizer``, with this rank's share."""
    if not is_zero(optimizer):
        return optimizer.state_dict()
    states = optimizer.optim.state
    own = {at: states[one] for at, one in enumerate(parameters_of(optimizer)) if one in states}
    return Optimizer.state_dict(optimizer) | {"state": own}
