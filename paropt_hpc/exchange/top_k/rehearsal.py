"""The work of a step without any other rank, for those who time it."""

import math
from collections.abc import Callable, Sequence

from paropt_hpc.exchange.top_k import plan
from paropt_hpc.exchange.top_k.mean import TopKMean
from paropt_hpc.exchange.top_k.passes import TopKPasses
from paropt_hpc.kernels.arrays import Array


class Mirror:
    """A second rank that has the same gradients."""

    rank, size = 0, 2

    def swap(self, outgoing: Sequence[Array], incoming: Sequence[Array]) -> None:
        """Return the message."""
        incoming[1][:] = outgoing[1]


def rehearsal(passes: TopKPasses, shapes: Sequence[tuple[int, ...]]) -> Callable[[Array], object]:
    """Return a function that takes a gradient of these shapes through a step after the start."""
    layout = plan.layout_of(plan.consecutive(shapes), 1)
    code = plan.code_for([layout], sum(map(math.prod, shapes)) / 8)
    mean = TopKMean(Mirror(), passes, layout)
    return lambda gradient: mean.average([gradient], code, 1)
