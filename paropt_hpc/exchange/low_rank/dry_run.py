"""The work of a step without any other rank, for those who time it."""

from collections.abc import Callable, Sequence
from itertools import count

from paropt_hpc.exchange.low_rank import bit_budget
from paropt_hpc.exchange.low_rank.operations import Operations
from paropt_hpc.exchange.low_rank.reducer import LowRankChunk
from paropt_hpc.exchange.low_rank.schedule import Schedule
from paropt_hpc.kernels.arrays import Array


class Mirror:
    """A second rank that has the same gradients."""

    rank, size = 0, 2

    def swap(self, outgoing: Sequence[Array], incoming: Sequence[Array]) -> None:
        """Return the message."""
        incoming[1][:] = outgoing[1]


def dry_run(ops: Operations, shapes: Sequence[tuple[int, ...]]) -> Callable[[Array], object]:
    """Return a function that takes a gradient of these shapes through the next step."""
    layout = bit_budget.layout_of(bit_budget.consecutive(shapes), 1)
    mean, steps = LowRankChunk(Mirror(), ops, layout), map(Schedule([layout], 1, 0).step, count(1))
    return lambda gradient: mean.average([gradient], next(steps))
