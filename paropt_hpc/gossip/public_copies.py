"""Gossip on the copies of the parameters that a rank's neighbors know.

Rank i publishes a copy c_i of its parameters, and later moves by ``sum of w_ij (c_j - c_i)``. With
doubly stochastic weights these moves cancel over all ranks, however old or coarse the copies are.
So neither overlap nor quantization changes the mean of the parameters.

With `bits`, a message is the quantized difference from the last copy, as in CHOCO-SGD (Koloskova
et al., ICML 2019). A rank keeps each neighbor's copy, as in DCD-PSGD (Tang et al., NeurIPS 2018):
their weighted sum alone would collect rounding errors, which then act in every step.

With overlap, a long message travels in two halves. A rank sends the next first half while it still
waits for the last second half, so that the link does not idle for a latency in every step.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from paropt_hpc._deprecation import logger
from paropt_hpc.comm import Communicator, PushTopology, Topology
from paropt_hpc.comm.gossip._neighbor_transfer import NeighborTransfer, OpenTransfer, polling_thread
from paropt_hpc.comm.transfers.point_to_point import Message
from paropt_hpc.errors import DivergenceError, on_every_rank
from paropt_hpc.gossip.native_step import (
    Layout,
    NativeStep,
    Params,
    as_vector,
    native_step,
    scaled,
)
from paropt_hpc.gossip.weights import Rule
from paropt_hpc.kernels import _gossip, few_bits
from paropt_hpc.kernels.arrays import Array, to_host

# Copies stay finite, so a message ends with the number of its sender's parameters that are not, and
# the number of NaNs among them. Only these raise: infinities may be a mask or a bound.
_COUNT_BYTES = 16
# Steps in which a loop may undo a NaN itself. `paropt train` reports it sooner, with the loss.
_NAN_STEPS = 16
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


class Copies(ABC):
    """The copies of one rank and of its sources; `bits` of 0 sends them uncompressed.

    Attributes
    ----------
    own : array
        This rank's copy. It is the whole state: after `restore` the ranks send their copies anew.
    """

    own: Array

    def __init__(
        self, comm: Communicator, topology: Topology | PushTopology, bits: int, overlap: bool
    ) -> None:
        self._comm, self._bits, self._overlap = comm, bits, overlap
        self._steps = [topology.neighbors(comm.rank, step) for step in range(topology.period)]
        self._nan_steps: dict[int, int] = {}  # in a row, by source; only those with a warning
        self._thread = polling_thread() if overlap else None
        self._restored = self._lost = False

    @abstractmethod
    def mix(self, params: Array, velocity: Array | None, step: int) -> None:
        """Move towards the neighbors; with `overlap`, towards their copies of the step before."""

    @abstractmethod
    def _wait(self) -> None:
        """Complete the open transfers."""

    @abstractmethod
    def _set_own(self, values: Array) -> None:
        """Overwrite this rank's copy, with 0 for values that are not finite."""

    def restore(self, own: Array | None) -> None:
        """Continue from a saved copy, or from the next parameters; all ranks must call it."""
        self._wait()
        self._restored, self._lost = True, own is None
        if own is not None:
            self._set_own(own)

    def check_finite(self, params: Array) -> None:
        """Raise on all ranks if their mean would spread a NaN that mixing has not; collective."""
        counts = self._comm.gather_scalars(int(np.isnan(to_host(params)).sum()))
        if extra := int(counts.max() - counts.min()):
            reason = _divergence(int(counts.argmax()), int(counts.argmin()), extra)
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
                logger(__name__).warning("paropt: %s", reason)
            elif self._nan_steps[source] > _NAN_STEPS:
                self._comm.interrupt(reason)
                raise DivergenceError(reason)

    def _send(self, buffers: list[Array], step: int, counted: int) -> NeighborTransfer:
        targets, sources, _, _ = self._steps[step % len(self._steps)]
        transport, incoming = self._comm._transport, dict(zip(sources, buffers[1:], strict=False))
        return NeighborTransfer(
            transport, buffers[0], targets, incoming, counted=counted, background=self._thread
        )


class PublicCopies(Copies):
    """Copies on the host, through which parameters on a GPU pass.

    The first copy, `params`, is equal on all ranks.
    """

    def __init__(
        self,
        comm: Communicator,
        topology: Topology | PushTopology,
        rule: Rule,
        params: Array,
        *,
        bits: int,
        overlap: bool,
    ) -> None:
        super().__init__(comm, topology, bits, overlap)
        degree = max(len(step.sources) for step in self._steps)
        # Both lists have this rank's buffer first, and then those of its sources.
        self._whole = self._messages = _buffers(1 + degree, params.nbytes)
        if bits:
            self._messages = _buffers(1 + degree, few_bits.nbytes(params.size, bits))
        self.own, *self._copies = (one[:-_COUNT_BYTES].view(params.dtype) for one in self._whole)
        self._message, *self._arrived = (one[:-_COUNT_BYTES] for one in self._messages)
        self._nonfinite = [one[-_COUNT_BYTES:].view(np.int64) for one in self._messages]
        self._set_own(params)
        for copy in self._copies:
            copy[:] = self.own
        self._segments = _segments(params, bits, overlap)
        self._gain, self._share, self._momentum = rule
        self._pending: Sequence[Any] = ()  # requests of the native step, one for each segment
        self._native = self._native_step(topology) if bits or overlap else None

    def _native_step(self, topology: Topology | PushTopology) -> NativeStep | None:
        size = self.own.size
        ends = tuple(segment.entries.indices(size)[1] for segment in self._segments)
        layout = Layout(
            size,
            self.own.dtype,
            self._momentum,
            self._share,
            self._bits,
            copies=(self.own, *self._copies),
            messages=tuple(self._messages),
            ends=ends if self._overlap else (),
            calls=int(size > 0),
        )
        steps = [scaled(step, self._gain) for step in self._steps]
        return native_step(self._comm, topology, steps, layout)

    def mix(self, params: Params, velocity: Array | None, step: int) -> None:
        """Move towards the neighbors; with `overlap`, towards their copies of the step before."""
        if self._restored:
            if self._lost:
                with as_vector(params) as host:
                    self._set_own(host)
            # It belongs to no step: a resumed run reports the bytes of an uninterrupted one.
            self._send(self._whole, step - 1, counted=0).wait()
            self._restored = False
        if self._native:
            self._mix_natively(self._native, params, velocity, step)
            return
        with as_vector(params) as host:
            self._mix_in_python(host, velocity, step)

    def _mix_natively(
        self, native: NativeStep, params: Params, velocity: Array | None, step: int
    ) -> None:
        last, transport = self._segments[-1], self._comm._transport
        if last.transfer:
            last.transfer.stop_polling()
        counts, self._pending = native.take(
            params, velocity, step % len(self._steps), self._pending
        )
        if last.transfer:
            last.transfer.forget()
        if self._overlap:
            last.transfer = OpenTransfer(
                transport, Message(transport, *self._pending), self._thread
            )
        if counts:
            self._check_sources(counts, step - 1 if self._overlap else step)

    def _mix_in_python(self, host: Array, velocity: Array | None, step: int) -> None:
        nonfinite = 0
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
        return _gossip.publish(
            params,
            self.own[segment.entries],
            self._share,
            self._bits,
            self._message[segment.bytes],
            velocity=velocity,
            momentum=self._momentum,
        )

    def _pull(self, segment: _Segment, params: Array, velocity: Array | None, step: int) -> None:
        if (arrived := segment.wait()) and segment is self._segments[-1]:
            self._check_sources([pair.tolist() for pair in self._nonfinite], step)
        decodes, weights = arrived and self._bits, self._steps[step % len(self._steps)].weights
        neighbors = [
            (copy[segment.entries], message[segment.bytes] if decodes else None, self._gain * w)
            for copy, message, w in zip(self._copies, self._arrived, weights, strict=False)
        ]
        _gossip.pull(params, self.own[segment.entries], self._bits, neighbors, velocity)


def _buffers(count: int, nbytes: int) -> list[Array]:
    return [np.zeros(nbytes + _COUNT_BYTES, np.uint8) for _ in range(count)]


def _divergence(rank: int, other: int, count: int) -> str:
    return (
        f"rank {rank} has NaN or infinity in {count} parameters that are finite on rank {other}; "
        "lower the learning rate, or check that rank's data (with hierarchical, its node's)"
    )
