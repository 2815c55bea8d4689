"""Lets each array begin a block of the quantizer, where no neighbor rounds its changes to zero.

The gaps lie inside a rank's shard, and a state leaves them out. So shards and states have the same
shapes with them as without.
"""

from collections.abc import Sequence
from functools import cache, partial
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np

from paropt_hpc.exchange.padding import DevicePadding, PaddedLayout
from paropt_hpc.exchange.transient_state import GAPS_OF
from paropt_hpc.gossip.mixer import Graph, Mixer, MixerWrapper, Params
from paropt_hpc.gossip.native_step import as_vector, max_degree
from paropt_hpc.kernels import backend
from paropt_hpc.kernels.array_list import is_list
from paropt_hpc.kernels.arrays import Array, to_host
from paropt_hpc.kernels.few_bits import ROW, nbytes
from paropt_hpc.kernels.reference.few_bits import block_of


class Arrays(NamedTuple):
    """The arrays that make up a vector."""

    names: Sequence[str]
    sizes: Sequence[int]
    max_share: float  # of the bytes of an all-reduce, up to which gaps may fill the messages


class Spacing(NamedTuple):
    """The entries of each array in a shard, and those of the gap after it."""

    sizes: Array
    gaps: Array

    def is_entry(self) -> Array:
        """Return a mask of the padded vector that is False in the gaps."""
        return np.tile([True, False], len(self.sizes)).repeat(np.column_stack(self).ravel())

    def padded(self, vector: Array) -> Array:
        """Return a copy on the host, with zeros in the gaps."""
        is_entry = self.is_entry()
        found = np.zeros(is_entry.size, vector.dtype)
        found[is_entry] = to_host(vector)
        return found


def spread_of(spacings: Sequence[Spacing]) -> tuple[PaddedLayout, list[slice]]:
    """Return the gaps of a vector whose shards have these spacings, and its shares with them.

    A further gap lets each shard begin at an address that is as aligned as before.
    """
    gaps, shards, start = [], [], 0
    for spacing in spacings:
        inner = int(spacing.gaps.sum())
        shards.append(slice(start, start + int(spacing.sizes.sum()) + inner))
        gaps += [*spacing.gaps, -inner % ROW]
        start = shards[-1].stop + gaps[-1]
    gaps[-1] = 0
    return PaddedLayout([size for one in spacings for size in (*one.sizes, 0)], gaps), shards


def spacing_of(arrays: Arrays, shard: slice, graph: Graph, bits: int, itemsize: int) -> Spacing:
    """Give all arrays blocks of their own, or if that would send too much, only the long ones."""
    total = sum(arrays.sizes)
    sizes = np.diff(np.cumsum([0, *arrays.sizes]).clip(shard.start, shard.stop))
    dense = (2 - 2 / graph.size) * total * itemsize / max_degree(graph)
    # On a graph with very many edges, even the unpadded messages exceed an all-reduce.
    limit = arrays.max_share * (dense if nbytes(total, bits) < dense else 2 * nbytes(total, bits))
    block = block_of(bits)
    for shortest in 1, block:
        if nbytes(total + int(_gaps(arrays.sizes, block, shortest).sum()), bits) <= limit:
            return Spacing(sizes, _gaps(sizes, block, shortest))
    return Spacing(sizes, np.zeros_like(sizes))


def _gaps(sizes: Array, block: int, shortest: int) -> Array:
    """Return the gaps that leave each array of at least `shortest` entries alone in its blocks."""
    gaps = np.zeros(len(sizes), np.int64)
    end = 0
    for one, following in pairwise(np.flatnonzero(sizes).tolist()):
        end += sizes[one]
        if max(sizes[one], sizes[following]) >= shortest:
            gaps[one] = -end % block
            end = 0
    return gaps


class PaddedMixer(MixerWrapper):
    """Gives the gaps to a mixer that has been made for the vector `padded`."""

    def __init__(self, inner: Mixer, spacing: Spacing, padded: Array) -> None:
        super().__init__(inner)
        self._spacing = spacing
        self._sizes = np.column_stack(spacing).ravel()
        self._zeros = np.zeros(spacing.gaps.sum(), padded.dtype)
        self._room = cache(partial(np.empty, padded.size, padded.dtype))

    def mix(self, params: Params, step: int) -> None:
        """Mix the arrays where they are."""
        if is_list(params) or (isinstance(params, np.ndarray) and backend.name() == "native"):
            self._zeros.fill(0)
            with_gaps = backend.implementation().with_gaps
            self.inner.mix(with_gaps(params, self._sizes, self._zeros, self._room), step)
            return
        with as_vector(params) as host:
            self.inner.mix(padded := self._spacing.padded(host), step)
            host[:] = padded[self._spacing.is_entry()]

    def restart(self, params: Array) -> None:
        """See `Mixer`."""
        self.inner.restart(self._spacing.padded(params))

    def state_dict(self) -> dict[str, Any]:
        """Return the vectors without their gaps, and separately any gaps that are not zero."""
        is_entry = self._spacing.is_entry()
        state = {}
        for name, vector in self.inner.state_dict().items():
            state[name] = vector[is_entry]
            if (gaps := vector[~is_entry]).any():
                state[GAPS_OF + name] = gaps
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """See `Mixer`."""
        vectors = {}
        for name in state.keys() & {"public", "mixing_velocity"}:
            vectors[name] = self._spacing.padded(state[name])
            if len(gaps := state.get(GAPS_OF + name, ())) == self._zeros.size:
                vectors[name][~self._spacing.is_entry()] = gaps
        self.inner.load_state_dict(vectors)


class DevicePaddedMixer(PaddedMixer):
    """As `PaddedMixer`. Unless a vector has the gaps, one kernel copies it apart, and one back."""

    def __init__(self, inner: Mixer, spacing: Spacing, padded: Array) -> None:
        super().__init__(inner, spacing, padded)
        self._gaps = DevicePadding(spacing.sizes, spacing.sizes + spacing.gaps, padded[:0].copy())

    def mix(self, params: Params, step: int) -> None:
        """Mix the vector or a copy."""
        if params.size == self._gaps.spread.size:
            self.inner.mix(params, step)
        else:
            self._gaps.run(lambda padded, _: self.inner.mix(padded, step), params, params)
