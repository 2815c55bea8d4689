"""The step of one rank's shard in 2 to 8 bits, whose messages have the values themselves."""

import math
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.exchange.hierarchical.layout import Nodes
from paropt_hpc.exchange.hierarchical.node_sum import on_host
from paropt_hpc.exchange.quantized import pipeline, quantizer
from paropt_hpc.exchange.quantized.pipeline import Buffers, Layout, Pipeline
from paropt_hpc.exchange.reduce_scatter import Peers
from paropt_hpc.exchange.reducer import State
from paropt_hpc.kernels import few_bits, reference
from paropt_hpc.kernels.array_list import Vector
from paropt_hpc.kernels.arrays import Array, copy_to_device
from paropt_hpc.kernels.backend import implementation
from paropt_hpc.kernels.device import DeviceArray
from paropt_hpc.kernels.few_bits import ROW, nbytes
from paropt_hpc.kernels.gpu import creation


class QuantizedShard(quantizer.Quantizer):
    """One shard of a vector of n entries. Its first step allocates the messages.

    Attributes
    ----------
    bits : int
        They may change between steps.
    ranks, peer_ranges : list
        The rank of each peer, and the entries that it receives from all.
    segment_count : int
        Equal on all peers.
    buffers, cuts, pipeline
        After `lay_out`.
    """

    needs_host = False  # whether it takes only NumPy vectors of float32
    delay = 1  # the steps over which `add_unsent` must be spread, so that it is no outlier

    def __init__(
        self, comm: Communicator, nodes: Nodes, peers: Peers, n: int, bits: int, xp: Any
    ) -> None:
        self.shares = nodes.shards_of(n)
        own = self.shares[nodes.local_rank]
        super().__init__(peers, quantizer.Passes(xp), own.stop - own.start, nodes.local_rank)
        self.comm = comm
        self.bits = bits
        self.ranks = nodes.alike(nodes.local_ranks)
        self.peer_ranges = self.ranges if peers.size > 2 else self.ranges * peers.size
        self.segment_count = 1
        self._size = nodes.size
        self._laid_out_for: int | None = None  # bits
        self._segments: list[Layout] = []
        self.prepare(bits)

    @property
    def is_warm(self) -> bool:
        """Whether it has taken a step."""
        return self.steps > 0

    def use_direct_steps(self) -> None:
        """Cut a long shard into segments if it crosses a link. All peers must be on the host."""
        transport = self.comm.transport
        if transport.has_mpi and (self.comm.shape.nodes > 1 or transport.options.link):
            self.segment_count = pipeline.segment_count(len(self.square), self.peers.size)

    def lay_out(self) -> None:
        """Allocate the residuals and the messages for the present bits, unless that is done."""
        if self._laid_out_for == self.bits:
            return
        self.prepare(self.bits)
        peers = self.peers
        owned = self.peer_ranges[peers.rank]
        arrived = self._passes.buffer(1, peers.size * nbytes(owned.stop - owned.start, self.bits))
        sent = arrived[:0]
        if peers.size > 2:
            sent = self._passes.buffer(0, nbytes(len(self.square), self.bits))
        self.buffers = Buffers(sent, arrived, sent, nbytes(ROW, self.bits))
        self._segments = [
            Layout(self.buffers, self.peer_ranges, self.peers.rank, number, self.segment_count)
            for number in range(self.segment_count)
        ]
        self.cuts = pipeline.cuts_of(self.peer_ranges, self.peers.rank, self.segment_count)
        self.pipeline = Pipeline(self.comm, self.peers, self.ranks, self._segments)
        self._laid_out_for = self.bits

    def native_state(self) -> tuple[Array, ...]:
        """Return the vectors for the native code, after `lay_out`."""
        sent, arrived, result, _ = self.buffers
        return sent, arrived, result, self.square, self.residual, self.owned

    def average(self, own: Array) -> int:
        """Replace the shard by the mean of the peers; return the bytes sent. It checks `own`."""
        if not len(self.square):
            return 0
        if self.segment_count > 1:
            self.average_into(own, own)
        else:
            self._checked_step(own, own)
        return self.pipeline.bytes_sent

    def average_into(self, source: Vector, target: Vector) -> float:
        """Do so between vectors of float32 or float64 on the host, which need no check.

        It returns a bound on the first entries of the mean's blocks.
        """
        kernels = implementation(for_arrays=True)
        if kernels is reference:
            self._checked_step(source, target)
            return math.inf
        self.lay_out()
        rate = quantizer.rate_of(self.steps + 1)
        state = self.native_state()
        passes = kernels.few_bits_passes(
            source, target, self.cuts, state, self.bits, rate, quantizer.SURGE
        )
        peak = pipeline.run_passes(self.pipeline, passes)
        self.steps += 1
        return peak

    def _checked_step(self, source: Array, target: Array) -> None:
        """Take a step by the kernels that check their arrays, on the host or on a GPU."""
        self.lay_out()
        bits = self.bits
        square = self.square
        rate = quantizer.rate_of(self.steps + 1)
        is_cut = self.segment_count > 1
        passes: Any = few_bits
        if type(source) is DeviceArray and few_bits.padded(source.size) == len(square):
            passes = quantizer.UncheckedPasses(creation)

        def encode(group: range) -> None:
            segment = self._segments[group.start]
            for at, sent, _ in segment.runs:
                residual = self.residual[at] if len(self.residual) else None
                passes.encode(source[at] if is_cut else source, residual, square[at], bits, sent)
            if is_cut:
                segment.deliver_own_message()

        def combine(group: range) -> None:
            segment = self._segments[group.start]
            residual = quantizer.if_any(self.owned[segment.in_range])
            passes.combine(segment.arrived, residual, square[segment.owned], bits, segment.combined)

        def decode(group: range) -> None:
            for at, _, result in self._segments[group.start].runs:
                mean = target[at] if is_cut else target
                passes.decode(result, square[at], bits, rate, mean, surge=quantizer.SURGE)

        self.pipeline.run(encode, combine, decode)  # one segment at a time
        self.steps += 1

    def state_dict(self) -> State:
        """Return the state, without copies."""
        vectors = {name: getattr(self, name) for name in quantizer.VECTORS}
        return {"few_bits": vectors | {"ranks": self._size, "steps": self.steps}}

    def load_state_dict(self, state: State) -> bool:
        """Restore a state if it fits, and return whether it does."""
        saved = state.get("few_bits")
        if not saved or int(saved["ranks"]) != self._size:
            return False
        self.steps = int(saved["steps"])
        for name in quantizer.VECTORS:
            # With other bits, or from release 0.4.0, only one side may have residuals.
            if len(own := getattr(self, name)) and len(saved[name]):
                copy_to_device(np.ascontiguousarray(on_host(saved[name]), own.dtype), own)
        return True

    def add_unsent(self, own: Array) -> None:
        """Add what the residuals of this rank have not delivered to the mean."""
        if len(self.residual):
            own += self.unsent()[: len(own)]
