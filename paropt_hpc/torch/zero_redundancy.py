"""The share that a rank has of a ``ZeroRedundancyOptimizer``, which needs no consolidation."""

from typing import Any

from torch.optim import Optimizer


def is_zero(optimizer: object) -> bool:
    """Return whether it is a ``ZeroRedundancyOptimizer``."""
    return hasattr(optimizer, "consolidate_state_dict") and hasattr(optimizer, "optim")


def state_of(optimizer: Any) -> Any:
    """Return the ``state_dict``; of a ``ZeroRedundancyOptimizer``, with this rank's share."""
    if not is_zero(optimizer):
        return optimizer.state_dict()
    params = (param for group in optimizer.param_groups for param in group["params"])
    states = optimizer.optim.state
    own = {number: states[param] for number, param in enumerate(params) if param in states}
    return Optimizer.state_dict(optimizer) | {"state": own}
