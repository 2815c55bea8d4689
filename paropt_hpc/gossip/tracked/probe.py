"""Finds out whether an optimizer keeps what the second call adds to the parameters; no MPI.

One with master weights overwrites it, and one that computes the parameters from its state keeps
only a part. Then nothing holds the nodes together, and the inverse of the smoothing diverges.

In the first steps all nodes get the same gradients, and the mixing adds nothing. So the nodes add
tiny numbers of opposite signs to a few entries. Their next updates differ by what has been undone.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from itertools import compress, pairwise
from typing import Any

import ml_dtypes
import numpy as np
from numpy.typing import NDArray

from paropt_hpc.exchange.hierarchical.layout import Nodes
from paropt_hpc.gossip.checks.overflow import without_metrics
from paropt_hpc.gossip.tracked.instability import Values
from paropt_hpc.gossip.tracked.sampling import Sampler
from paropt_hpc.kernels.array_list import Vector

Places = NDArray[np.int64]

_ROUNDS = 3  # one between each two of the exact steps
_ENTRIES, _OF_EACH_ARRAY = 256, 8
_OF_THE_UPDATE = 2.0**-8
_FINE = 1e-6  # a spacing of numbers between those of 32 and of 16 bits
_MIN_LOSS, _MAX_LOSS = 0.2, 1.2  # of an addition; weight decay takes less
_RESOLUTION = 1e-4  # of a variance, over the mean square
_MOMENTS = 5  # the nodes that have seen a move, and the sums of a, u, a * a and a * u


class Probe:
    """The test on this rank's node, for the arrays of these `ranges` and `dtypes`."""

    _step: int
    _first: Vector
    _smallest: Places
    _at: Values
    _last: Values
    _sizes: Values
    _moments: Values

    def __init__(
        self, ranges: Sequence[range], dtypes: Sequence[np.dtype[Any]], nodes: Nodes, rank: int
    ) -> None:
        self._ranges, self._nodes = [one for one in without_metrics(ranges) if one], nodes.count
        of_range = dict(zip(ranges, dtypes, strict=True))
        self._spacings = np.array(
            [float(ml_dtypes.finfo(of_range[one]).eps) for one in self._ranges]  # type: ignore[no-untyped-call]
        )
        # The additions of each pair of nodes cancel in the mean over the ranks.
        sizes = Counter(nodes.leaders)
        node = sorted(sizes).index(nodes.leaders[rank])
        sign = 0 if node == nodes.count - 1 and nodes.count % 2 else (-1) ** node
        self._factor = sign * max(sizes.values()) / nodes.local_size
        self.load_state_dict({})

    @property
    def is_open(self) -> bool:
        """Whether it has chosen its entries, and not judged them yet."""
        return bool(self._sampler.places.size)

    def begin(self, mean: NDArray[Any], own: Vector) -> None:
        """Take the first parameters: their mean over the ranks, and this rank's until `choose`."""
        # In 16 bits, a low rate moves only the smallest parameters.
        coarse = list(compress(self._ranges, self._spacings > _FINE))
        self._first, self._smallest = own, _in_each_part(np.argmin, mean, coarse)

    def choose(self, gradient: NDArray[Any]) -> None:
        """Take entries that will move, given the first mean gradient."""
        params = self._first
        places = np.union1d(_in_each_part(np.argmax, gradient, self._ranges), self._smallest)
        self.load_state_dict({"places": places[gradient[places] != 0]})
        self.note_params(params)

    def note_params(self, params: Vector) -> None:
        """Note the parameters of a gradient."""
        self._at[:] = self._sampler.read(params)

    @np.errstate(all="ignore")
    def additions(self, params: Vector, step: int) -> tuple[Places, Values]:
        """Return what to add where, given the parameters after the optimizer's step."""
        places = self._sampler.places
        if step == self._step:  # the loop has skipped one
            return places[:0], np.empty(0)
        now = self._sampler.read(params)
        if step > 1:
            # A loop that passes its own weights as `at` has undone the addition before the step.
            at = np.where(self._at == self._last, self._last + self._added, self._at)
            added, update = at - self._last, now - at
            # An entry that stays may be at a bound, or pruned.
            has_moved = (now != self._last) & (self._sizes > 0)
            moments = np.ones_like(added), added, update, added * added, added * update
            self._moments[step - 2] = np.where(has_moved, moments, 0)
        spacings = self._spacings[self._arrays()]
        least = np.where(spacings > _FINE, 2, 32) * spacings * abs(now)
        update = abs(now - self._at)
        self._sizes[:] = np.where(update > 0, np.maximum(_OF_THE_UPDATE * update, least), 0)
        self._step, self._last[:] = step, now
        return places, self._added * (step <= _ROUNDS)

    @np.errstate(all="ignore")
    def finds_own_weights(
        self, total: Callable[[NDArray[np.float32]], NDArray[np.float32]]
    ) -> bool:
        """End the test with its result; `total` returns the sum over the nodes."""
        sums = total(self._moments.astype(np.float32).ravel()).reshape(self._moments.shape)
        moved, a, u, aa, au = np.moveaxis(sums.astype(np.float64), 1, 0) / self._nodes
        is_seen = (moved == 1) & (aa - a * a > _RESOLUTION * aa)
        loss = (a * u - au) / (aa - a * a)
        # An entry that has met a bound loses one addition, and is not seen after that.
        is_lost = is_seen[-1] & (((loss > _MIN_LOSS) & (loss < _MAX_LOSS)) | ~is_seen).all(axis=0)
        arrays = self._arrays()
        tried, seen, lost = (np.bincount(arrays, one) for one in (None, is_seen[-1], is_lost))
        self.load_state_dict({})
        is_most = (2 * lost > seen) & (lost >= np.minimum(3, tried))
        return bool((is_most | ((5 * lost > seen) & (lost >= _OF_EACH_ARRAY))).any())

    @property
    def _added(self) -> Values:
        return self._factor * self._sizes

    def _arrays(self) -> Places:
        return np.searchsorted([one.stop for one in self._ranges], self._sampler.places, "right")

    def state_dict(self) -> dict[str, Any]:
        """Return the open test, without copies."""
        if not self.is_open:
            return {}
        return {"places": self._sampler.places, "step": self._step, "values": self._values.ravel()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a state, or without one have no open test."""
        self._sampler = Sampler(places := np.array(state.get("places", ()), np.int64))
        self._step = int(state.get("step", 0))
        self._first, self._smallest = np.empty(0), places[:0]
        self._values = np.zeros((3 + _ROUNDS * _MOMENTS, places.size))
        self._values.ravel()[:] = state.get("values", 0)
        self._at, self._last, self._sizes = self._values[:3]
        self._moments = self._values[3:].reshape(_ROUNDS, _MOMENTS, places.size)


def _in_each_part(
    pick: Callable[[NDArray[Any]], Any], vector: NDArray[Any], ranges: Sequence[range]
) -> Places:
    """Cut each array into parts, and return the entry that `pick` takes by their magnitudes."""
    places, size = [], sum(map(len, ranges))
    for one in ranges:
        parts = min(len(one), max(_OF_EACH_ARRAY, _ENTRIES * len(one) // size))
        edges = (one.start + len(one) * part // parts for part in range(parts + 1))
        places += [first + pick(abs(vector[first:end])) for first, end in pairwise(edges)]
    return np.array(places, np.int64)
