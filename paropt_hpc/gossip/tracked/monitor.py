"""Samples a run for `instability`, and sums the samples over the nodes by the messages of gossip.

`Communicator.allreduce` cannot serve amid a step. Another thread may rightly be in a collective
while ranks gossip. And if some ranks have taken fewer steps, the mean of their `finish` would meet
this sum, and a mismatch of sizes would hide the error about the steps.
"""

import time
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.core.buffers import as_bytes
from paropt_hpc.comm.core.tags import Tag
from paropt_hpc.comm.transfers.point_to_point import post
from paropt_hpc.exchange.hierarchical.node_sum import NodeSum
from paropt_hpc.gossip.tracked import instability
from paropt_hpc.gossip.tracked.instability import PERIOD, WINDOW, Instability, Past, Signs
from paropt_hpc.gossip.tracked.sampling import Sampler, spread_over
from paropt_hpc.kernels.array_list import Vector
from paropt_hpc.kernels.arrays import await_samples

_OPERATION = "allreduce"

_EARLY_STEPS = 4, 8, 16
_FIRST_WITH_OVERLAP = PERIOD + 8, PERIOD + 16


def rounds_of(index: int, count: int) -> Iterator[tuple[list[int], list[int], bool]]:
    """Yield the targets and the sources of each round, and whether the own values stay in the sum.

    This is recursive doubling, where members beyond a power of two hand their values to others
    (Thakur, Rabenseifner and Gropp, 2005).
    """
    doubling = 1 << count.bit_length() - 1
    if index >= doubling:
        yield [index - doubling], [index - doubling], False
        return
    beyond = [index + doubling] if index + doubling < count else []
    yield [], beyond, True
    for bit in range(doubling.bit_length() - 1):
        yield [index ^ 1 << bit], [index ^ 1 << bit], True
    yield beyond, [], True


def leader_sum(
    comm: Communicator, leaders: Sequence[int], values: NDArray[np.float32]
) -> NDArray[np.float32]:
    """Return the sum over these ranks, bitwise identical on all of them; only they call it."""
    transport = comm.transport
    began = transport.begin()
    sent = received = 0
    for targets, sources, adds in rounds_of(leaders.index(comm.rank), len(leaders)):
        arrived = np.empty_like(values)
        sends = [(leaders[one], as_bytes(values)) for one in targets]
        receives = [(leaders[one], as_bytes(arrived)) for one in sources]
        with transport.guard:
            post(transport, Tag.GOSSIP, sends, receives).complete(_OPERATION)
        if sources:
            values = values + arrived if adds else arrived
        sent += len(targets) * values.nbytes
        received += len(sources) * values.nbytes
    seconds = time.perf_counter() - began
    comm.traffic.record(_OPERATION, sent, received, seconds, seconds, begun=began)
    return values


class Monitor:
    """Measures in the steps 4, 8, 16 and every 32nd, and twice more as an overlap begins.

    `ranges` are those of the arrays in the vector, and `gap` is the graph's second eigenvalue.
    """

    _past: Past

    def __init__(self, node: NodeSum, ranges: Sequence[range], gap: float, overlaps: bool) -> None:
        self._node, self._gap = node, gap
        self._further = _EARLY_STEPS + _FIRST_WITH_OVERLAP * overlaps
        self._sampler = Sampler(spread_over(ranges))
        self.load_state_dict({})

    def begin(self, mean: Vector) -> None:
        """Note the mean of the first parameters."""
        self._origin = self._sampler.read(mean)

    def note_params(self, params: Vector, step: int) -> None:
        """Keep a sample if a measurement will need it; steps count from 1."""
        if self.is_due(step + -step % WINDOW):
            self._sampler.begin_read(params, self._samples[1, (step - 1) % WINDOW])

    def note_gradient(self, gradient: Vector | None, step: int) -> None:
        """Do the same; None counts as zeros."""
        if self.is_due(step + -step % WINDOW):
            (sample := self._samples[0, (step - 1) % WINDOW]).fill(0)
            if gradient is not None:
                self._sampler.begin_read(gradient, sample)

    def is_due(self, step: int) -> bool:
        """Return whether this step measures."""
        return not step % PERIOD or step in self._further

    def measure(
        self, step: int, flags: ArrayLike, *limits: instability.Limits
    ) -> tuple[list[Instability], NDArray[np.bool_]]:
        """Return the trouble by each of the limits, and the flags that any rank has; collective."""
        signs, past = self._signs(step, votes := np.array(flags, np.float64))
        return [signs.trouble(one, step, self._gap, past) for one in limits], votes > 0

    def has_slowed(self, step: int) -> bool:
        """Return whether `Instability.FAST` has passed, if this step can tell; collective."""
        if not self.is_due(step) or step == self._past.step:
            return False
        signs, past = self._signs(step, np.empty(0))
        return signs.has_slowed(step, past)

    def total(self, values: NDArray[np.float32]) -> NDArray[np.float32]:
        """Return the sum over the nodes of what their first ranks have; collective."""
        with self._node:
            return self._total(values)

    def _signs(self, step: int, votes: instability.Values) -> tuple[Signs, Past]:
        """Measure, and in the same messages sum the nodes' mean `votes`, in place."""
        node, nodes, count = self._node, self._node.nodes, self._samples.size
        await_samples()
        own = np.r_[self._samples.ravel(), votes]

        def total(values: NDArray[np.float32]) -> NDArray[np.float32]:
            sums = self._total(np.r_[values, own[count:].astype(np.float32)])
            votes[:] = sums[values.size :]
            return sums[: values.size]

        with node:
            if nodes.local_size > 1:
                shares = nodes.shards_of(own.size, sender=0)
                node.reduce(own, shares, nodes.local_size)
                node.gather(own, shares)
            weight = nodes.local_size / nodes.size
            gradients, params = own[:count].reshape(self._samples.shape)
            signs, self._origin = instability.measured(
                gradients, params, self._origin, weight, nodes.count, total
            )
        past, self._past = self._past, signs.added_to(self._past, step)
        return signs, past

    def _total(self, values: NDArray[np.float32]) -> NDArray[np.float32]:
        """Return the sum over the nodes of what all ranks of a node have alike."""
        node, nodes = self._node, self._node.nodes
        if nodes.local_rank == 0:
            with node.outlasting(stages=1) if nodes.count < nodes.size else nullcontext():
                values = leader_sum(node.comm, sorted(set(nodes.leaders)), values)
        if nodes.local_size > 1:
            node.gather(values, nodes.shards_of(values.size, sender=0))
        return values

    def state_dict(self) -> dict[str, Any]:
        """Return the open samples, without copies."""
        return {"samples": self._samples.ravel(), "origin": self._origin} | self._past._asdict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a state, or without one begin anew."""
        size = self._sampler.places.size
        shape = 2, WINDOW, size
        self._samples = np.array(state["samples"]).reshape(shape) if state else np.zeros(shape)
        self._origin = np.array(state["origin"]) if state else np.zeros(size)
        self._past = Past()
        if state:
            self._past = Past(int(state["step"]), float(state["deviation"]), float(state["lowest"]))
