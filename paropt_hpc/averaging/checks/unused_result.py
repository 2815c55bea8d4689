"""Refuses a loop of gossip that drops the tracked gradients, or leaves out its second call.

Both show in a sample of the values. In the first steps all ranks get the same gradients, so their
updates can follow their own gradients only if the optimizer has got these instead.
"""

import math
from collections.abc import Sequence

import numpy as np

from paropt_hpc._util.pickle_hooks import former_classes
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.rank_errors import refuse
from paropt_hpc.errors import ConfigError, on_every_rank
from paropt_hpc.gossip.tracked.instability import Values
from paropt_hpc.gossip.tracked.sampling import Sampler, spread_over
from paropt_hpc.gossip.tracked.steps import EXACT_STEPS
from paropt_hpc.kernels.array_list import Vector

MAX_MOVES = 32  # of the parameters within a step; more than a line search or L-BFGS tries
_MOVES_OF_A_RUN = 4  # from which a run that ends without any second call has had several steps
_ENTRIES = 256
_MIN_CORRELATION = 0.4  # the signs of normal numbers have 0.8 with these
_CHANCE = 1e-7  # of refusing updates that have noise of their own
_RESOLUTION = 1e-10  # of a variance, over the mean square
_DROPPED = (
    "the ranks' updates follow their own gradients, expected those that gradients() returns; it "
    "leaves its input alone, so write `g = gossip.gradients(g, at=w)`, or pass out=g"
)
_NO_SECOND_CALL = (
    "the parameters have changed between {} calls of gradients() without the second call of a "
    "step, which holds the nodes' models together; after the optimizer's step, add "
    "`w = gossip(w)`, or with PyTorch `gossip(model, out=model)`"
)

__getattr__ = former_classes(__name__, "UnusedResultCheck", "DiscardWatch")


class LoopCheck:
    """Follows the calls on several ranks; `ranges` are those of the arrays in the vector.

    After the first steps, it reads nothing in a loop that takes its two calls in turn.
    """

    def __init__(self, comm: Communicator, ranges: Sequence[range]) -> None:
        self._comm = comm
        places = spread_over(ranges)
        self._sampler = Sampler(places[:: math.ceil(places.size / _ENTRIES)])
        # The parameters, the sum of their gradients, and their update.
        self._sample = np.zeros((3, self._sampler.places.size))
        self._has_update = self._has_second_call = False
        self._evidence = np.zeros(4)
        self._last: Values | None = None  # the parameters of the last call in this step
        self._moves = 0

    def note_params(self, params: Vector, calls: int, *, is_open: bool) -> None:
        """Look at those of a gradient, after so many others; collective in the first steps."""
        if 0 < calls < EXACT_STEPS:
            self._check_updates()
        if calls < EXACT_STEPS - 1 and not is_open:
            self._sample[0], self._sample[1] = self._sampler.read(params), 0
        if is_open:
            last, self._last = self._last, self._sampler.read(params)
            self._moves += last is not None and not np.array_equal(last, self._last)
            self._check_moves(MAX_MOVES)

    def note_gradient(self, gradient: Vector, calls: int) -> None:
        """Look at this rank's own, after so many others; local."""
        if calls < EXACT_STEPS - 1:
            self._sample[1] += self._sampler.read(gradient)

    def note_second_call(self, params: Vector, calls: int) -> None:
        """Look at the parameters after the optimizer's step, and so many gradients; local."""
        self._last, self._moves, self._has_second_call = None, 0, True
        if calls < EXACT_STEPS and self._sample[1].any():
            self._sample[2] = self._sampler.read(params) - self._sample[0]
            self._has_update = True

    def note_finish(self) -> None:
        """Refuse a short run without second calls; local."""
        if not self._has_second_call:
            self._check_moves(_MOVES_OF_A_RUN)
        self._last, self._moves = None, 0

    def _check_moves(self, limit: int) -> None:
        if self._moves >= limit:
            error = ConfigError(_NO_SECOND_CALL.format(self._moves + 1))
            refuse(self._comm, error)
            raise error

    @np.errstate(all="ignore")
    def _check_updates(self) -> None:
        # A rank that has resumed within these steps has no sample, and then nothing is judged.
        sample = self._sample if self._has_update else np.full_like(self._sample, np.nan)
        self._has_update = False
        rows, columns = np.triu_indices(3)
        moments = np.r_[sample, sample[rows] * sample[columns]]
        self._comm.allreduce(moments.reshape(-1), "mean")
        self._evidence += evidence_of(moments, self._comm.size)
        along, gradients, updates, freedom = self._evidence.tolist()
        correlation = along / math.sqrt(gradients * updates) if freedom else 0
        # On two ranks, even a perfect correlation has a chance of one half for each entry.
        chance = max(1 - correlation**2, 0.25) ** (freedom / 2)
        if correlation > _MIN_CORRELATION and chance < _CHANCE:
            raise on_every_rank(ConfigError(_DROPPED))


def evidence_of(moments: Values, ranks: int) -> Values:
    """Return the sums for the correlation over the ranks of their gradients and their updates.

    `moments` has the means of parameters, gradients and updates, and of their products. The result
    has the covariance, the two variances, and the degrees of freedom. An entry's scale is left out.
    So is what the ranks' parameters explain, since weight decay makes the updates follow it.
    """
    means, squares = moments[:3], moments[[3, 6, 8]]
    rows, columns = np.triu_indices(3)
    ww, wg, wu, gg, gu, uu = moments[3:] - means[rows] * means[columns]
    inverse = np.where(ww > _RESOLUTION**1.5 * squares[0], 1 / ww, 0)
    of_gradient, of_update = gg - wg * wg * inverse, uu - wu * wu * inverse
    # The updates are differences of parameters, which may have been rounded to float32.
    floor = _RESOLUTION * squares[2] + np.finfo(np.float32).eps ** 2 * squares[0]
    counts = (of_gradient > _RESOLUTION * squares[1] + 1e-3 * gg) & (of_update > floor + 1e-3 * uu)
    along = (gu - wg * wu * inverse) / np.sqrt(gg * squares[2])
    freedom = ranks - 1 - (inverse > 0)
    sums = np.array([along, of_gradient / gg, of_update / squares[2], freedom])[:, counts].sum(1)
    # An optimizer may descend or ascend.
    sums[0] *= np.sign(np.sign(means[1] * means[2])[counts].sum())
    return sums
