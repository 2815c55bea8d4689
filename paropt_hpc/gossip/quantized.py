"""Gossip on the reference vectors of the parameters that a rank's neighbors know.

Rank i publishes a reference vector c_i of its parameters, and later moves by ``sum of w_ij (c_j -
c_i)``. With doubly stochastic weights these moves cancel over all ranks, however old or coarse the
reference vectors are. So neither overlap nor quantization changes the mean of the parameters.

With `bits`, a message is the quantized difference from the last copy, as in CHOCO-SGD (Koloskova
et al., ICML 2019). A rank keeps each neighbor's reference vector, as in DCD-PSGD (Tang et al.,
NeurIPS 2018): their weighted sum alone would collect rounding errors, which then act in every step.

With overlap, a long message travels in two halves. A rank sends the next first half while it still
waits for the last second half, so that the link does not idle for a latency in every step.
"""

import logging
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.gossip.neighbor_exchange import NeighborTransfer, OpenTransfer, polling_thread
from paropt_hpc.comm.transfers.point_to_point import Message
from paropt_hpc.errors import DivergenceError, on_every_rank
from paropt_hpc.gossip.mixer import Graph, Params, Rule, WithMomentum
from paropt_hpc.gossip.native_step import Layout, NativeStep, as_vector, native_step, scaled
from paropt_hpc.kernels import few_bits, gossip
from paropt_hpc.kernels.arrays import Array, aligned_zeros, all_finite, to_host

# Reference vectors stay finite, so a message ends with the number of its sender's parameters that
# are not, and the number of NaNs among them. Only these raise: infinities may be a mask or a bound.
COUNT_BYTES = 16
# Steps in which a loop may undo a NaN itself. `paropt train` reports it sooner, with the loss.
NAN_STEPS = 16
_MIN_HALF_BYTES = 32 * 1024  # below, further messages cost more than they save


@dataclass
class _Segment:
    """Parameters that are mixed and sent together."""

    entries: slice
    bytes: slice  # of a message; the last segment is open-ended, and so has the counts
    transfer: OpenTransfer | None = None

    def wait(self) -> bool:
        """Complete the open transfer; return whether there was one."""
        transfer, self.transfer = self.transfer, None
        if transfer is not None:
            transfer.wait()
        return transfer is not None


def _segments(params: Array, bits: int, overlap: bool) -> list[_Segment]:
    half = few_bits.padded(params.size // 2)
    cut = few_bits.nbytes(half, bits) if bits else half * params.dtype.itemsize
    if not overlap or cut < _MIN_HALF_BYTES:
        return [_Segment(slice(None), slice(None))]
    return [_Segment(slice(half), slice(cut)), _Segment(slice(half, None), slice(cut, None))]


class NeighborReferences(WithMomentum, ABC):
    """The references of one rank and of its sources; `bits` of 0 sends them uncompressed.

    The first copy, `params`, is equal on all ranks. Only this rank's is saved: after a state has
    been loaded, the ranks send theirs anew.
    """

    own: Array  # this rank's reference vector

    def __init__(
        self,
        comm: Communicator,
        topology: Graph,
        rule: Rule,
        params: Array,
        bits: int,
        overlap: bool,
    ) -> None:
        super().__init__(rule.momentum, params)
        self._comm, self._rule, self._bits, self._overlap = comm, rule, bits, overlap
        self._steps = [topology.neighbors(comm.rank, step) for step in range(topology.period)]
        self._nan_steps: dict[int, int] = {}  # in a row, by source; only those with a warning
        self._thread = polling_thread() if overlap else None
        self._restored = self._lost = False
        self._allocate(topology, params, 1 + max(len(step.sources) for step in self._steps))

    @abstractmethod
    def _allocate(self, topology: Graph, params: Array, count: int) -> None:
        """Make so many references and messages: first this rank's, then its sources'."""

    @abstractmethod
    def _wait(self) -> None:
        """Complete the open transfers."""

    @abstractmethod
    def _set_own(self, values: Array) -> None:
        """Overwrite this rank's reference vector, with 0 for values that are not finite."""

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's reference vector and the velocity."""
        return {"public": to_host(self.own)} | super().state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from a saved copy, or without one from the next parameters."""
        self._wait()
        self._restored, self._lost = True, state.get("public") is None
        if not self._lost:
            self._set_own(state["public"])
        super().load_state_dict(state)

    def check_mean(self, params: Array, mean: Array) -> None:
        """Raise on all ranks if the mean would spread a NaN that only some of them have."""
        if reason := spreading_nan(self._comm, params, mean):
            raise on_every_rank(DivergenceError(reason))

    def _check_sources(self, nonfinite: Sequence[Sequence[int]], step: int) -> None:
        """Warn of a source's infinities and NaNs that this rank lacks, and later raise for NaNs."""
        (own, own_nans), *counts = nonfinite
        sources = self._steps[step % len(self._steps)].sources
        for source, (count, nans) in zip(sources, counts, strict=False):
            earlier = self._nan_steps.pop(source, None)
            if (extra := max(count - own, nans - own_nans)) <= 0:
                continue
            self._nan_steps[source] = (earlier or 0) + 1 if nans > own_nans else 0
            reason = _divergence(source, self._comm.rank, extra)
            if earlier is None:
                logging.getLogger(__name__).warning("paropt: %s", reason)
            elif self._nan_steps[source] > NAN_STEPS:
                self._comm.interrupt(reason)
                raise DivergenceError(reason)

    def _send(self, buffers: list[Array], step: int, counted: int) -> NeighborTransfer:
        targets, sources, _, _ = self._steps[step % len(self._steps)]
        transport, incoming = self._comm.transport, dict(zip(sources, buffers[1:], strict=False))
        return NeighborTransfer(
            transport, buffers[0], targets, incoming, counted=counted, background=self._thread
        )


class QuantizedMixer(NeighborReferences):
    """Copies on the host, through which parameters on a GPU pass."""

    def _allocate(self, topology: Graph, params: Array, count: int) -> None:
        self._whole = self._messages = _buffers(count, params.nbytes)
        if self._bits:
            self._messages = _buffers(count, few_bits.nbytes(params.size, self._bits))
        self.own, *self._copies = (one[:-COUNT_BYTES].view(params.dtype) for one in self._whole)
        self._message, *self._arrived = (one[:-COUNT_BYTES] for one in self._messages)
        self._nonfinite = [one[-COUNT_BYTES:].view(np.int64) for one in self._messages]
        self._set_own(params)
        for copy in self._copies:
            copy[:] = self.own
        self._segments = _segments(params, self._bits, self._overlap)
        self._pending: Sequence[Any] = ()  # requests of the native step, one for each segment
        self._native = self._native_step(topology)

    def _native_step(self, topology: Graph) -> NativeStep | None:
        size = self.own.size
        ends = tuple(segment.entries.indices(size)[1] for segment in self._segments)
        layout = Layout(
            size,
            self.own.dtype,
            self.momentum,
            self._rule.share,
            self._bits,
            retention=self._rule.retention,
            copies=(self.own, *self._copies),
            messages=tuple(self._messages),
            ends=ends if self._overlap else (),
            calls=int(size > 0),
        )
        steps = [scaled(step, self._rule.gain) for step in self._steps]
        return native_step(self._comm, topology, steps, layout)

    def mix(self, params: Params, step: int) -> None:
        """Move towards the neighbors; with `overlap`, towards their previous references."""
        if self._restored:
            if self._lost:
                with as_vector(params) as host:
                    self._set_own(host)
            # It belongs to no step: a resumed run reports the bytes of an uninterrupted one.
            self._send(self._whole, step - 1, counted=0).wait()
            self._restored = False
        if self._native:
            self._mix_natively(self._native, params, step)
            return
        with as_vector(params) as host:
            self._mix_in_python(host, step)

    def _mix_natively(self, native: NativeStep, params: Params, step: int) -> None:
        last, transport = self._segments[-1], self._comm.transport
        if last.transfer:
            last.transfer.stop_polling()
        counts, self._pending = native.take(
            params, self.velocity, step % len(self._steps), self._pending
        )
        if last.transfer:
            last.transfer.forget()
        if self._overlap:
            last.transfer = OpenTransfer(
                transport, Message(transport, *self._pending), self._thread
            )
        if counts:
            self._check_sources(counts, step - 1 if self._overlap else step)

    def _mix_in_python(self, host: Array, step: int) -> None:
        nonfinite, velocity = 0, self.velocity
        for segment in self._segments:
            vectors = host[segment.entries], None if velocity is None else velocity[segment.entries]
            if self._overlap:
                self._pull(segment, *vectors, step - 1)
            nonfinite += self._publish(segment, *vectors)
            if last := segment is self._segments[-1]:
                self._nonfinite[0][:] = nonfinite, nonfinite and np.count_nonzero(np.isnan(host))
            buffers = [one[segment.bytes] for one in self._messages]
            segment.transfer = self._send(buffers, step, counted=last * self._message.size)
            if not self._overlap:
                self._pull(segment, *vectors, step)

    def _wait(self) -> None:
        for segment in self._segments:
            segment.wait()
        self._pending = ()

    def _set_own(self, values: Array) -> None:
        self.own[:] = to_host(values)
        self.own[~np.isfinite(self.own)] = 0

    def _publish(self, segment: _Segment, params: Array, velocity: Array | None) -> int:
        """Write a segment's message, and return how many of its parameters are not finite."""
        return gossip.publish(
            params,
            self.own[segment.entries],
            self._rule.share,
            self._bits,
            self._message[segment.bytes],
            velocity=velocity,
            momentum=self.momentum,
        )

    def _pull(self, segment: _Segment, params: Array, velocity: Array | None, step: int) -> None:
        if (arrived := segment.wait()) and segment is self._segments[-1]:
            self._check_sources([pair.tolist() for pair in self._nonfinite], step)
        decodes, weights = arrived and self._bits, self._steps[step % len(self._steps)].weights
        neighbors = [
            (
                copy[segment.entries],
                message[segment.bytes] if decodes else None,
                self._rule.gain * w,
            )
            for copy, message, w in zip(self._copies, self._arrived, weights, strict=False)
        ]
        own = self.own[segment.entries]
        gossip.pull(params, own, self._bits, neighbors, velocity, self._rule.retention)


def _buffers(count: int, nbytes: int) -> list[Array]:
    return [aligned_zeros(nbytes + COUNT_BYTES, np.uint8) for _ in range(count)]


def spreading_nan(comm: Communicator, params: Array, mean: Array) -> str:
    """Return which rank gives the mean a NaN that another rank lacks, or ""; collective."""
    if all_finite(mean):
        return ""
    counts = comm.gather_scalars(int(np.isnan(to_host(params)).sum()))
    extra = int(counts.max() - counts.min())
    return _divergence(int(counts.argmax()), int(counts.argmin()), extra) if extra else ""


def _divergence(rank: int, other: int, count: int) -> str:
    return (
        f"rank {rank} has NaN or infinity in {count} parameters that are finite on rank {other}; "
        "lower the learning rate, or check that rank's data (with hierarchical, its node's)"
    )
