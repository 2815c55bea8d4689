"""How much of the residuals the final model gets.

A rank's parameters contain only a share of its residual, about 1 / ranks. While training still
goes the way of the residual, the whole of it is progress. But near a minimum the rank has trained
on until that share sufficed, and the whole would overshoot by as many times as there are ranks.

Sending just that share gives the mean of the ranks' own models, which is safe. How far the model
may move beyond it depends on the cosine between the latest steps and the residual.
"""

import contextlib
import math
from collections.abc import Iterable, Iterator, Sequence

import numpy as np
import torch
from torch import Tensor

from paropt_hpc.torch.periodic_sync.device import bus
from paropt_hpc.torch.periodic_sync.settings import Settings

NO_TREND = [0.0] * 4

# The move beyond the mean, over the norm of the parameters. In perceptrons with AdamW and SGD, on 2
# and 4 ranks, steady progress had cosines of 0.5 to 0.6, and momentum alone gave about 0.2.
_COSINES, _MOVES = (0.25, 0.4, 0.5), (0.01, 0.03, 0.15)
_ROUNDING = 1e-6  # of the parameters; less progress says nothing
_NEARLY_ALL = 0.8  # from this share on nothing is left behind
_SHARES = 16  # in so many steps, so that the rounding of a sum hardly ever changes the result


def products(triples: Iterable[tuple[Tensor, Tensor, Tensor]]) -> list[float]:
    """Return four inner products from pieces of the latest progress, residual and parameters."""
    rows = []
    for recent, residual, common in triples:
        common = common.nan_to_num(0, 0, 0)
        pairs = (recent, residual), (recent, recent), (residual, residual), (common, common)
        rows.append(torch.stack([one.dot(other) for one, other in pairs]))
    return torch.stack(bus.to_host(rows)).double().sum(0).tolist() if rows else NO_TREND


def share(trend: Sequence[float], settings: Settings) -> float:
    """Return the share of the residuals to send, from the `products` of all peers, added up."""
    dot, recent, residual, common = trend
    if not (_ROUNDING**2 * common < recent < math.inf and 0 < residual < math.inf):
        return 1.0
    allowed = float(np.interp(dot / math.sqrt(recent * residual), _COSINES, _MOVES))
    found = (settings.ahead + allowed * math.sqrt(common / residual)) / settings.outer_lr
    return 1.0 if found > _NEARLY_ALL else max(1, round(_SHARES * found)) / _SHARES


@contextlib.contextmanager
def share_of(residual: Tensor, share: float) -> Iterator[None]:
    """Leave only a share in the residual during a block; the rest is sent later, as usual."""
    if share == 1:
        yield
        return
    rest = residual * (1 - share)
    residual.sub_(rest)
    try:
        yield
    finally:
        residual.add_(rest)
