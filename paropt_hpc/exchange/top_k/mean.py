"""Averages one vector of gradients, step after step."""

import bisect
import math
from collections.abc import Iterable, Sequence
from itertools import accumulate

import numpy as np

from paropt_hpc.exchange.owners import Peers, cut
from paropt_hpc.exchange.top_k import streams
from paropt_hpc.exchange.top_k.matrices import Matrices
from paropt_hpc.exchange.top_k.passes import TopKPasses
from paropt_hpc.exchange.top_k.plan import (
    CHECKSUM_BITS,
    COEFFICIENT_BITS,
    SMALL_BITS,
    START,
    Layout,
)
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.block_sync import Code
from paropt_hpc.kernels.few_bits import ROW

# The directions learn from their own coefficients, which is cheap. The whole mean may show new
# ones, so they learn from that during the start, and then once in so many steps.
SEARCH_EVERY = 16
_UNEQUAL = (
    "the ranks have computed unequal mean gradients: below 2 bits, their matrix products must "
    "round alike. Use like processors, libraries and numbers of threads (on x86, set "
    "OPENBLAS_CORETYPE=Haswell and OPENBLAS_NUM_THREADS=1 on all), or send 2 bits or more"
)


class TopKMean:
    """The state of one vector on one rank.

    Parameters
    ----------
    peers : Peers
        Two ranks or more.
    passes : TopKPasses
        For the memory that the vector is in.
    layout : Layout
        Where its matrices and its other parameters are.
    turn : int
        Spreads the longer ranges of several vectors over their owners.
    """

    def __init__(self, peers: Peers, passes: TopKPasses, layout: Layout, turn: int = 0) -> None:
        self._peers, self._passes, self._layout, self._turn = peers, passes, layout, turn
        self._matrices = [Matrices(passes, one) for one in layout.stacks]
        small, coefficients, flags, entries = layout.lengths()
        self._small = streams.Rounded(passes, small, SMALL_BITS, feedback=False)
        self._coefficients = streams.Rounded(passes, coefficients, COEFFICIENT_BITS, feedback=True)
        self._flags, self._rest = streams.Flags(passes, flags), streams.Largest(passes, entries)
        self._shifts = passes.placed(np.arange(CHECKSUM_BITS))

    def average(self, gradient: Sequence[Array], code: Code, step: int) -> int:
        """Replace a vector, given in pieces, by the mean; collective. Return the bytes sent.

        Steps count from 1.
        """
        self.add(gradient)
        messages, sent = self.exchange(code)
        self.write(messages, gradient, step)
        return sent

    @np.errstate(all="ignore")
    def add(self, gradient: Sequence[Array]) -> None:
        """Put this rank's gradient into the streams."""
        matrices, small = self._views(gradient)
        own = self._cut(self._rest.values, self._coefficients.values, self._flags.values)
        for one, views, *state in zip(self._matrices, matrices, *own, strict=True):
            one.split(views, *state)
        if small:
            self._small.values[:] = self._passes.xp.concatenate(small)
        self._write_checksum()

    @np.errstate(all="ignore")
    def exchange(self, code: Code) -> tuple[streams.Messages, int]:
        """Return the messages of the sum, and the bytes sent; collective."""
        self._rest.code = code
        each = self._small, self._coefficients, self._flags, self._rest
        return streams.exchange(self._peers, each, self._turn)

    @np.errstate(all="ignore")
    def write(self, messages: streams.Messages, gradient: Sequence[Array], step: int) -> None:
        """Overwrite the gradient with the mean, and learn from it."""
        (matrices, small), ranks = self._views(gradient), self._peers.size
        self._check_checksums(flags := self._flags.sum_of(messages[2]))
        self._passes.spread(self._small.sum_of(messages[0]) / ranks, small)
        total = self._passes.scratch(len(self._rest.values))
        sums = self._cut(total, self._coefficients.sum_of(messages[1]), flags)
        stacks = list(zip(self._matrices, matrices, *sums, strict=True))
        factors = [one.factors(coefficients) for one, _, _, coefficients, _ in stacks]
        for thin, (_, _, entries, _, _) in zip(factors, stacks, strict=True):
            self._passes.xp.matmul(*thin, out=entries)
        self._rest.add(total, messages[3])
        searches = self._rest.code == START or step % SEARCH_EVERY == 0
        for (one, views, entries, _, used), thin in zip(stacks, factors, strict=True):
            one.learn(one.write(entries, used, ranks, views), [entries] if searches else thin, step)

    def shared(self) -> dict[str, Array]:
        """Return the state that is equal on all ranks, without copies."""
        each = enumerate(one.shared() for one in self._matrices)
        return {f"{number} {name}": one for number, found in each for name, one in found.items()}

    def state(self) -> dict[str, Array]:
        """Return all the state, without copies."""
        own = {f"{number} usual": one.usual for number, one in enumerate(self._matrices)}
        own |= {"residual": self._rest.values, "coefficients": self._coefficients.values}
        return self.shared() | own

    def _views(self, pieces: Sequence[Array]) -> tuple[list[list[Array]], list[Array]]:
        """Return the matrices of each stack, and the small parameters with their padding."""
        starts = list(accumulate(map(len, pieces), initial=0))

        def view(at: int, n: int) -> Array:
            number = bisect.bisect(starts, at) - 1
            return pieces[number][at - starts[number] :][:n]

        small, padding = [], self._passes.zeros(ROW, str(pieces[0].dtype))
        for one in self._layout.small:
            n = one.stop - one.start
            small += [view(one.start, n), padding[: -n % ROW]]
        stacks = self._layout.stacks
        return [[view(at, one.rows * one.columns) for at in one.starts] for one in stacks], small

    def _cut(self, entries: Array, coefficients: Array, flags: Array) -> Iterable[list[Array]]:
        """Return the views of three vectors for each stack, with its matrices as the first axis."""
        stacks = self._layout.stacks
        for vector, shapes in (
            (entries, [(len(one.starts), one.rows, one.columns) for one in stacks]),
            (coefficients, [(len(one.starts), one.coefficients) for one in stacks]),
            (flags, [(len(one.starts), one.flags) for one in stacks]),
        ):
            views = cut(vector, list(map(math.prod, shapes)))
            yield [view.reshape(shape) for view, shape in zip(views, shapes, strict=True)]

    def _write_checksum(self) -> None:
        """Set one flag for each bit that is 1, and another for each that is 0."""
        xp, total = self._passes.xp, self._shifts[0]
        for one in self._matrices:
            for array in one.rows.pattern, one.columns.pattern, one.rows.basis, one.columns.basis:
                total = total + array.view(xp.int32).sum(dtype=xp.int64)
        bits = total >> self._shifts & 1
        self._flags.values[-2 * CHECKSUM_BITS :] = xp.concatenate([bits, 1 - bits])

    def _check_checksums(self, flags: Array) -> None:
        ones, zeros = flags[-2 * CHECKSUM_BITS :].reshape(2, -1) > 0
        self._passes.require(~(ones & zeros).any(), _UNEQUAL)
