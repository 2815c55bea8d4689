"""A step of a quantized mean as one native call; see ``csrc/bindings/mpi_quantized.hpp``.

It sends what `pipeline` sends, so each rank may take either way. Long vectors take the pipeline,
whose calls cost nothing beside their work.
"""

import time
from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.network.emulated_link import sleep_until
from paropt_hpc.exchange.hierarchical.layout import Nodes
from paropt_hpc.exchange.hierarchical.node_sum import NodeSum, are_even
from paropt_hpc.exchange.quantized.pipeline import Cuts, Pipeline, cuts_of
from paropt_hpc.exchange.quantized.quantizer import SURGE, rate_of
from paropt_hpc.exchange.quantized.shard import QuantizedShard
from paropt_hpc.kernels import backend
from paropt_hpc.kernels.array_list import Vector
from paropt_hpc.kernels.arrays import Array

_FLOAT32 = np.dtype(np.float32)


class Plan(NamedTuple):
    """What all steps share; the native code reads it by position."""

    kernels: Any
    n: int
    own: int  # the entries of this rank's shard
    cuts: Cuts
    ranks: Array  # of the peers
    local_size: int  # 0 if every rank counts as a node
    shares: Array  # their borders
    weight: float  # of the node's sum


class NativeReferences(Protocol):
    """What the step needs of `delta.references.ReferenceVectors`."""

    is_late: bool
    pipeline: Pipeline

    def native_state(self) -> tuple[Array, ...] | None:
        """Return the vectors for the native code, or None if it cannot take the next step."""


def is_available(comm: Communicator, node: NodeSum | None) -> bool:
    """Return whether this rank has the native modules, and shared memory if a `node` needs it."""
    transport = comm.transport
    has_memory = node is None or transport.group is not None
    has_modules = transport.lane is not None and backend.name() == "native"
    return has_modules and has_memory


class NativeStep:
    """The steps of a `quantizer` on the host, with the sum and the all-gather of its `node`.

    They return a bound on the first entries of the mean's blocks, or None if they have done nothing
    because Python must see the call.
    """

    def __init__(
        self,
        comm: Communicator,
        nodes: Nodes,
        node: NodeSum | None,
        n: int,
        quantizer: QuantizedShard,
    ) -> None:
        shards = nodes.shards_of(n)
        self._transport = comm.transport
        self._link = comm.transport.options.link
        self._node = node
        self._quantizer = quantizer
        self._share = shards[nodes.local_rank]
        self._has_even_shares = are_even(shards)
        self._has_share = self._share.stop > self._share.start
        self._is_laid_out = False  # a run with reference vectors never needs the messages without
        self._plan = Plan(
            kernels=backend.implementation().quantized_kernels(),
            n=n,
            own=self._share.stop - self._share.start,
            cuts=cuts_of(quantizer.peer_ranges, quantizer.peers.rank, 1),
            ranks=np.array(quantizer.ranks, np.int64),
            local_size=0 if node is None else len(shards),
            shares=_borders(shards),
            weight=nodes.count / nodes.size,
        )

    def without_references(self, source: Vector, target: Vector) -> float | None:
        """Take the step of `QuantizedShard`; collective."""
        quantizer = self._quantizer
        if not self._is_laid_out:
            quantizer.lay_out()
            self._is_laid_out = True
        state = quantizer.native_state()
        entry = (self._transport.fast if self._link else self._transport.shortcuts).few_bits
        rate = rate_of(quantizer.steps + 1)
        peak: float | None = None
        if self._node is None:
            peak = entry(source, target, self._plan, None, state, quantizer.bits, rate, SURGE)
        elif self._has_even_shares:
            peak = self._by_nodes(entry, source, target, _FLOAT32, state, quantizer.bits, rate)
        if peak is not None and self._has_share:
            quantizer.steps += 1
            if self._link:
                self._await_link(quantizer.pipeline)
        return peak

    def with_references(
        self, source: Vector, target: Vector, references: NativeReferences
    ) -> float | None:
        """Take the step of `delta.references.ReferenceVectors`; collective."""
        if (state := references.native_state()) is None:
            return None
        entry = (self._transport.fast if self._link else self._transport.shortcuts).delta
        rate = rate_of(self._quantizer.steps + 1)
        peak: float | None
        if self._node is None:
            peak = entry(source, target, self._plan, None, state, references.is_late, rate, SURGE)
        else:
            peak = self._by_nodes(
                entry, source, target, source.dtype, state, references.is_late, rate
            )
        if peak is not None:
            references.is_late = False
            if self._link and self._has_share:
                self._await_link(references.pipeline)
        return peak

    def _await_link(self, pipeline: Pipeline) -> None:
        """Wait as long as the emulated link would have taken for the messages of a step."""
        assert self._link is not None
        began = time.perf_counter()
        seconds = sum(self._link.seconds(max(volume)) for volume in pipeline.volumes)
        sleep_until(self._link.outgoing.occupy(seconds, began), self._transport.look)
        slept = time.perf_counter() - began
        self._transport.traffic.record("swap", 0, 0, slept, calls=0, begun=began)

    def _by_nodes(
        self, entry: Any, source: Vector, target: Vector, dtype: Any, *more: Any
    ) -> float | None:
        """Call an entry with room for the node's sum in this dtype."""
        node = self._node
        assert node is not None
        if source is target and type(source) is np.ndarray and source.dtype == dtype:
            own = source[self._share]
        else:
            own = node.room(self._plan.own, dtype)
        with node:
            peak: float | None = entry(source, target, self._plan, own, *more, SURGE)
        return peak


def _borders(parts: Sequence[slice]) -> Array:
    """Return those of consecutive parts, which may be followed by empty ones."""
    return np.cumsum([0, *(part.stop - part.start for part in parts)], dtype=np.int64)
