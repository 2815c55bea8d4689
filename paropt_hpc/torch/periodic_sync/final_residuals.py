"""Whether the final model gets the whole residuals.

A rank's parameters contain only a share of its residual, about 1 / ranks. While training still
goes the way of the residual, the whole of it is progress. But near a minimum the rank has trained
on until that share sufficed, and the whole would overshoot by as many times as there are ranks.

The mean of the ranks' own models is safe. The model moves further only if that move is small, and
it may be larger the more the latest steps point its way.
"""

import contextlib
import math
from collections.abc import Iterable, Iterator, Sequence

import numpy as np
import torch
from torch import Tensor

from paropt_hpc.torch.periodic_sync.device import transfers
from paropt_hpc.torch.periodic_sync.outer_optimizer import OuterOptimizer
from paropt_hpc.torch.periodic_sync.settings import Settings

NO_TREND = [0.0] * 4

# The largest move beyond the mean, over the norm of the parameters, by the cosine between the
# latest steps and the residual. In perceptrons with AdamW and SGD, on 2 and 4 ranks, the smallest
# moves that did harm were about 0.04 at a cosine of 0.2, 0.06 at 0.4, 0.1 at 0.5, and 0.15 at 0.6.
_COSINES, _MOVES = (0.3, 0.5, 0.6), (0.01, 0.07, 0.125)
_ROUNDING = 1e-6  # of the parameters; less progress says nothing


def products(triples: Iterable[tuple[Tensor, Tensor, Tensor]]) -> list[float]:
    """Return four inner products from pieces of the latest progress, residual and parameters."""
    rows = []
    for recent, residual, common in triples:
        common = common.nan_to_num(0, 0, 0)
        pairs = (recent, residual), (recent, recent), (residual, residual), (common, common)
        rows.append(torch.stack([one.dot(other) for one, other in pairs]))
    return torch.stack(transfers.to_host(rows)).double().sum(0).tolist() if rows else NO_TREND


def may_overshoot(trend: Sequence[float], settings: Settings) -> bool:
    """Return whether a whole flush is a risk, from the `products` of all peers, added up."""
    dot, recent, residual, common = trend
    if not (0 < _ROUNDING**2 * common < recent < math.inf and 0 < residual < math.inf):
        return False
    rate = settings.outer_lr * (1 + 2 * settings.outer_momentum)  # it adds the steps before
    move = (rate - settings.ahead) * math.sqrt(residual / common)
    return bool(move > np.interp(dot / math.sqrt(recent * residual), _COSINES, _MOVES))


@contextlib.contextmanager
def to_the_mean(outer: OuterOptimizer, own: Tensor | None) -> Iterator[None]:
    """Let a flush in this block end at the mean of the ranks' models; the rest is sent later.

    All progress must be in the residual. `own` is this rank's model as a vector, and is used up;
    without it the anchor stands in.
    """
    residual, settings = outer.vectors["residual"], outer.settings
    if own is None:
        rest = residual * (1 - settings.ahead / settings.outer_lr)
    else:
        rest = own.sub_(outer.vectors["common"]).nan_to_num_(0, 0, 0)
        rest.div_(settings.outer_lr).add_(residual)
    residual.sub_(rest)
    try:
        with outer.without_momentum():
            yield
    finally:
        outer.vectors["residual"].add_(rest)
