"""Gossip: ranks average their parameters with a few neighbours, never with all ranks at once.

One step of a rank, with x its parameters, g its gradient and W the mixing matrix of the topology:

===================  ==================================================================
adapt-then-combine   x <- W (x - lr g(x))
combine-then-adapt   x <- W x - lr g(x)
gradient tracking    y <- W y + g - (last g), then adapt-then-combine with y for g
mixing momentum      adapt, then x <- W (x + m p), with p the last move of the mixing
push-sum             the same on (x, 1) with columns that sum to one, for directed graphs
CHOCO                adapt, then mix public copies, which compressed messages update
===================  ==================================================================

"lr g" stands for the step of any optimizer.
"""

import logging
from numbers import Real
from typing import Annotated, Any, Literal

import numpy as np
from pydantic import Field

from paropt_hpc._deprecation import added_attributes, compat
from paropt_hpc.comm import (
    Communicator,
    PushTopology,
    Topology,
)
from paropt_hpc.comm._adoption import AnyCommunicator
from paropt_hpc.comm._node import nodes_of
from paropt_hpc.comm._refusal import in_step
from paropt_hpc.comm.gossip._step_counts import StepCounts
from paropt_hpc.comm.gossip.neighbor_exchange import is_periodic, mix_share
from paropt_hpc.comm.gpu import _sums, gpu_collectives
from paropt_hpc.comm.gpu._device_transport import connect
from paropt_hpc.comm.topology import make
from paropt_hpc.compress import CompressConfig, Compressor, RandomK, why_whole
from paropt_hpc.errors import ConfigError, on_every_rank
from paropt_hpc.exchange import ExchangeConfig
from paropt_hpc.exchange.nodes.link_hint import log_hint, needs_hint
from paropt_hpc.exchange.placement import on_any_rank, on_gpu, stays_on_gpu, write
from paropt_hpc.gossip.by_nodes import NodeGossip, messages_per_link, named_graph
from paropt_hpc.gossip.native_step import as_vector
from paropt_hpc.gossip.on_device import DeviceCopies, DeviceMixing, max_degree
from paropt_hpc.gossip.public_copies import Copies, PublicCopies
from paropt_hpc.gossip.uncompressed import ExactMixing, PlainMixing
from paropt_hpc.gossip.weights import (
    default_momentum,
    keeps_mean,
    mixing_rule,
    takes_momentum,
    undirected,
)
from paropt_hpc.kernels import device
from paropt_hpc.kernels.arrays import (
    Array,
    all_finite,
    clip,
    copied,
    namespace,
    norm,
    on_gpu_of,
    to_host,
)
from paropt_hpc.kernels.few_bits import BITS, nbytes
from paropt_hpc.kernels.memory import FLOATS, HOST, memory_of
from paropt_hpc.kernels.quantize import ValueType
from paropt_hpc.train.optimisation import TrainConfig
from paropt_hpc.train.optimizers import NoOptimizer, Optimizer
from paropt_hpc.train.strategies import Parts, Strategy, StrategyConfig, optimizer_or_idle

__all__ = ["ORDERS", "ChocoGossip", "Gossip", "Mixing", "MixingConfig", "PushSum"]

ORDERS = ("adapt-then-combine", "combine-then-adapt")
_GAMMA = 0.4
_NO_TRACKING = "tracking needs exact messages of the same step; leave it out, or bits and overlap"
_NO_MOMENTUM = (
    "mixing_momentum is stable only with fixed, symmetric weights, as on a ring or a mesh, without "
    "tracking, and in the order adapt-then-combine"
)


def _adapts_first(order: str, overlap: bool | None) -> bool:
    return order == "adapt-then-combine" or bool(overlap)


def max_gamma(density: float, random: bool, signs: bool) -> float:
    """Return how far CHOCO may move towards copies that are about 1 / density steps old."""
    return min(density * (0.5 if random else 2), 0.2 if signs else 1.0)


def _check_fixed(topology: Topology) -> None:
    if topology.period != 1:
        raise ConfigError(
            f"compressed gossip needs a topology that stays the same, got {topology.name} "
            f"of period {topology.period}; use ring, torus, hypercube or exponential"
        )


def _balanced(topology: Topology, rank: int) -> Topology | None:
    """Return a replacement for a topology whose weights would lead to a wrong optimum."""
    if not isinstance(topology, Topology | PushTopology) or keeps_mean(topology):
        return None
    known = is_periodic(topology)  # a subclass may choose other edges later
    if rank == 0:
        logging.getLogger(__name__).warning(
            "paropt: the weights of the topology %r are not doubly stochastic, so %s; for a "
            "directed graph with unequal degrees, use PushSum",
            topology.name,
            "gossip uses every edge in both directions" if known else "the mean drifts",
        )
    return undirected(topology) if known else None


@added_attributes(_index=None, _steps_taken=0)
class Mixing(Strategy):
    """Base of gossip strategies: a topology, a step number, parameters that differ by rank.

    Attributes
    ----------
    clip_norm : float or None
        Largest Euclidean norm of the gradient that this rank's optimizer gets.
    """

    clip_norm: float | None = None
    _mixes = True
    _joins_nodes = False  # whether the topology has a row for each node

    def __init__(
        self, comm: AnyCommunicator, optimizer: Optimizer | None, topology: Topology | PushTopology
    ) -> None:
        super().__init__(comm, optimizer_or_idle(optimizer))
        if not hasattr(topology, "neighbors") or callable(topology.size):
            raise ConfigError(
                f"topology must be a Topology, got {type(topology).__name__}; see make, from_edges "
                "and from_matrices in paropt_hpc.comm.topology"
            )
        if self._joins_nodes and topology.size != (nodes := self.comm.shape.nodes):
            raise ConfigError(
                f"with hierarchical, the topology needs one row for each of {nodes} nodes, got "
                f"{topology.name} of {topology.size}; make it for Communicator.shape.nodes"
            )
        if not self._joins_nodes and topology.size != comm.size:
            raise ConfigError(
                f"topology must be one of {comm.size} ranks, the size of the communicator, "
                f"got {topology.name} of {topology.size}"
            )
        self.topology = topology
        self._step = 0
        self._index: int | None = None  # among the step counts of the communicator
        self._steps_taken = 0  # since `start`, whatever state was loaded

    @property
    def synchronizes(self) -> bool:
        """False: a rank waits for its neighbours only."""
        return False

    def start(self, params: Array) -> None:
        """Broadcast the parameters of rank 0 to all ranks, in place; collective."""
        self._join()
        super().start(params)

    def _join(self) -> None:
        """Check that all ranks gossip alike, and begin to count the steps; collective."""
        first, *others = self.comm.gather_texts(self._agreement())
        for rank, other in enumerate(others, 1):
            if other != first:
                error = ConfigError(
                    f"all ranks must gossip alike, got {first} on rank 0 and {other} on rank "
                    f"{rank}; pass the same arguments, and give a random graph a seed"
                )
                raise on_every_rank(error)
        if others:  # a single rank can be pickled, which the counts cannot
            self._counts = self.comm._transport.cached(StepCounts)
            changes = is_periodic(self.topology) and self.topology.period > 1
            steps = range(self.topology.period if changes and self._follows_edges else 0)
            neighbors = sorted({rank for step in steps for rank in self._neighbors_in(step)})
            if self._follows_edges and not is_periodic(self.topology):  # it may choose any edge
                neighbors = [rank for rank in range(self.comm.size) if rank != self.comm.rank]
            shares = self._shares_messages if changes or not is_periodic(self.topology) else None
            self._index = self._counts.add(self.comm._transport, neighbors, shares)
            self._steps_taken = 0

    @property
    def _follows_edges(self) -> bool:
        """Whether the messages of a step are those along its edges between ranks."""
        return self.topology.size == self.comm.size

    def _neighbors_in(self, step: int) -> tuple[int, ...]:
        neighbors = self.topology.neighbors(self.comm.rank, step)
        return *neighbors.sources, *neighbors.targets

    def _shares_messages(self, rank: int, steps: range) -> bool:
        """Return whether this rank exchanges messages with another in these steps since `start`."""
        first = self._step - self._steps_taken
        return not self._follows_edges or any(rank in self._neighbors_in(first + s) for s in steps)

    def _begin_step(self) -> None:
        """Note that this rank needs the others to take a further step; may be repeated."""
        if self._index is not None:
            self._counts.begun[self._index] = self._steps_taken + 1

    def _count_step(self) -> None:
        """Count a step whose messages are sent; one that has raised before may be repeated."""
        self._begin_step()
        self._steps_taken += 1

    def _compare_steps(self) -> None:
        if self._index is not None:
            self._counts.begun[self._index] = self._steps_taken
            self._counts.compare(self._index)

    def _agreement(self) -> str:
        """Return what must be the same on all ranks."""
        edges = getattr(getattr(self.topology, "topology", self.topology), "_sources", ())
        return f"edges with the checksum {hash(tuple(map(tuple, edges))) % 2**32:08x}"

    def _adapt(self, params: Array, gradient: Array, samples: tuple[int, int] | None) -> None:
        """Take the optimizer's step; a rank without samples only mixes."""
        if samples is None or samples[0] > 0:
            with self.span("update"):
                if self.clip_norm is not None:
                    clip(gradient, self.clip_norm)
                self.optimizer.update(params, gradient)

    def _mix(self, buffer: Array) -> None:
        self.comm._transport.exchanges -= 1  # this one counts as a step
        self.comm.neighbor_exchange(buffer, self.topology, self._step)

    @on_gpu_of("params")
    def consensus(self, params: Array) -> Array:
        """Return the mean of the parameters of all ranks, a copy; collective."""
        self._compare_steps()
        mean = copied(params)
        self.comm.allreduce(mean, "mean")
        return mean

    @on_gpu_of("params")
    def finish(self, params: Array) -> None:
        """Replace the parameters of all ranks by their mean, in place; collective."""
        params[:] = self.consensus(params)

    @on_gpu_of("params")
    def metrics(self, params: Array) -> dict[str, Any]:
        """Return the consensus distance: the root mean square over ranks of |x - mean x|."""
        squares = self.comm.gather_scalars(norm(params - self.consensus(params))) ** 2
        return {"consensus_distance": float(np.sqrt(squares.mean()))}

    def state_dict(self) -> dict[str, Any]:
        """Return the state of this rank, no copy; local."""
        return super().state_dict() | {"step": self._step}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a saved state of this rank, after `start`; local."""
        super().load_state_dict(state)
        self._step = int(state["step"])


class MixingConfig(StrategyConfig):
    """Settings common to all gossip strategies."""

    topology: Literal[
        "ring",
        "torus",
        "mesh",
        "hypercube",
        "exponential",
        "one-peer-exponential",
        "star",
        "complete",
    ] = "ring"  # which ranks are neighbors; `mesh` is the torus

    template, clips = "gossip", True

    def mixing(self, parts: Parts) -> tuple[Communicator, Optimizer, Topology]:
        """Return the arguments of `Mixing`."""
        graph = named_graph(self.topology, parts.comm, self.get("hierarchical"))
        return parts.comm, parts.optimizer(), graph


@added_attributes(
    bits=None, overlap=False, mixing_momentum=0.0, _copies=None, _exact=None, _velocity=None
)
@added_attributes(hierarchical=None, _node=None, _plain=None, _regrouped=False, _gpu=None)
class Gossip(Mixing):
    r"""Decentralised parallel SGD, plain [1]_ or with gradient tracking [3]_.

    Parameters
    ----------
    comm : Communicator
        The ranks that train together.
    optimizer : Optimizer or None
        Each rank's own; its state is not mixed. With None your loop updates the parameters, by any
        optimizer, and a step only mixes them.
    topology : Topology
        Which ranks are neighbors. If its weights are not doubly stochastic, every edge is used in
        both directions, with a warning; `PushSum` keeps the directions.
    order : {"adapt-then-combine", "combine-then-adapt"}
        Mix after the optimizer's step, or before it [2]_.
    tracking : bool
        Also mix an estimate of the mean gradient: converges to the optimum over all samples
        even if those of the ranks differ much, but sends twice the bytes.
    bits : {2, 3, 4, 8}, optional
        Send the quantized difference from the copy that the neighbors know, in so many bits per
        parameter [4]_. The topology must be the same in every step. Fewer than
        `paropt_hpc.compress.MIN_ENTRIES` parameters are sent uncompressed.
    overlap : bool
        Let a message travel during the next step, at whose end it is mixed in, in either `order`.
        SGD is then stable up to a rate of 1.1 / L in place of 2 / L, for the largest curvature L.
        With `bits` or `overlap`, a rank keeps a copy of its own parameters and of each neighbor's.
        Values can then leave the range of the neighbors' values, and so break bounds. A NaN does
        not spread: the neighbors warn, and raise `DivergenceError` 16 steps later or in `finish`.
    mixing_momentum : float
        Nesterov's momentum on the move toward the neighbors [5]_, in [0, 1). It keeps the ranks
        closer, for one more vector and no more traffic. Take 0.9, or 0.8 with `overlap`, or 0.6
        with 2 bits. The weights must be fixed and symmetric, and are scaled to have no negative
        eigenvalue. The mean is preserved, but values can leave the range of the neighbors' values.
    hierarchical : bool, optional
        Average the ranks of a node exactly, and gossip between nodes. The topology then has one row
        for each of ``comm.shape.nodes``. A node averages its gradients before the optimizer, and
        its ranks share the copies and the momentum. The mean over all ranks is preserved.

    Notes
    -----
    In plain gossip, SGD with momentum m is stable only while the rate times the largest curvature
    is below (1 - m)(1 + e) / e, where -e is the lowest eigenvalue of the weights. For m = 0.9 that
    is 0.4 on an even ring and 0.27 on a mesh of 16 ranks, against 3.8 with all-reduce. With
    `mixing_momentum` and without `overlap`, the limit is that of all-reduce.

    Parameters on a GPU are mixed there. If the copies and the momentum would take more than half of
    any GPU's free memory, they stay on the host, with a warning. The results are the same.

    At 2 and 3 bits, mixing may be damped, to keep the quantization error from growing.

    The first step of a resumed run sends the copies uncompressed. If the ranks of a `hierarchical`
    run resume on other nodes, the mean is preserved, and the mixing momentum starts anew.

    References
    ----------
    .. [1] X. Lian et al., "Can decentralized algorithms outperform centralized algorithms?",
       NeurIPS 2017, algorithm 1.
    .. [2] A. Sayed, "Adaptation, learning, and optimization over networks", 2014, section 7.
    .. [3] A. Nedic, A. Olshevsky, W. Shi, "Achieving geometric convergence for distributed
       optimization over time-varying graphs", SIAM J. Optim. 27(4), 2017, algorithm 1.
    .. [4] H. Tang et al., "Communication compression for decentralized training", NeurIPS 2018.
    .. [5] Y. Nesterov, "A method of solving a convex programming problem with convergence
       rate O(1/k^2)", 1983.
    """

    def __init__(
        self,
        comm: AnyCommunicator,
        optimizer: Optimizer | None,
        topology: Topology,
        order: str = "adapt-then-combine",
        tracking: bool = False,
        *,
        bits: int | None = None,
        overlap: bool = False,
        mixing_momentum: float = 0.0,
        hierarchical: bool | None = None,
    ) -> None:
        self.hierarchical, self._joins_nodes = hierarchical, bool(hierarchical)
        super().__init__(comm, optimizer, topology)
        if order not in ORDERS:
            raise ConfigError(f"order must be one of {', '.join(ORDERS)}, got {order!r}")
        if bits is not None:
            if bits not in BITS:
                raise ConfigError(f"bits must be 2, 3, 4, 8 or None, got {bits!r}")
            # On one or two nodes this one is fixed too, but the job may resume on more.
            grows = hierarchical and topology.name == "one-peer-exponential"
            _check_fixed(make(topology.name, 4) if grows else topology)
        if tracking and (bits or overlap):
            raise ConfigError(_NO_TRACKING)
        self.topology = _balanced(topology, comm.rank) or topology
        if not (isinstance(mixing_momentum, float | Real) and 0 <= mixing_momentum < 1):
            raise ConfigError(f"mixing_momentum must be in [0, 1), got {mixing_momentum!r}")
        plain = not tracking and _adapts_first(order, overlap)
        if mixing_momentum and not (plain and takes_momentum(self.topology)):
            raise ConfigError(
                f"{_NO_MOMENTUM}, got {topology.name}, {tracking=} and {order}; set it to 0"
            )
        self.bits, self.overlap, self.mixing_momentum = bits, overlap, float(mixing_momentum)
        self._velocity: Array | None = None  # its sum over the ranks stays zero
        self._gpu: int | None = None  # of the state; on all ranks or on none
        self._exact: ExactMixing | DeviceMixing | None = None
        self._copies: Copies | None = None
        self._plain: PlainMixing | None = None
        self._node: NodeGossip | None = None
        self._regrouped = False  # the loaded state is of another layout of the ranks
        self.order = order
        self.tracking = tracking
        self._tracked: Array | None = None  # estimate of the mean gradient
        self._last: Array | None = None  # this rank's gradient of the step before

    def _agreement(self) -> str:
        return (
            f"{super()._agreement()}, mixing_momentum={self.mixing_momentum}, "
            f"bits={self.bits}, overlap={self.overlap}" + ", hierarchical" * self._joins_nodes
        )

    @property
    def _returns_gradient(self) -> bool:
        return self.tracking and isinstance(self.optimizer, NoOptimizer)

    @on_gpu_of("params")
    def start(self, params: Array) -> None:
        """Broadcast the parameters of rank 0 to all ranks, in place; collective."""
        super().start(params)
        self._allocate(params)

    def _start_apart(self, params: Array) -> None:
        """Start from parameters that differ between ranks, and leave them alone; collective."""
        self._join()
        self._check_params(params)
        # The first public copy must be one that all ranks know, and should be near their values.
        self._allocate(self.consensus(params) if self.bits or self.overlap else params)

    def _allocate(self, params: Array) -> None:
        self.sent_whole = why_whole(params.size, self.comm.size) if self.bits else ""
        bits = 0 if self.sent_whole else int(self.bits or 0)
        if needs_hint(self.comm, self.hierarchical) and is_periodic(self.topology):
            size = nbytes(params.size, bits) if bits else params.nbytes * (1 + self.tracking)
            by_ranks, by_nodes = messages_per_link(self.topology, nodes_of(self.comm))
            log_hint(self.comm, "gossip", "strategy", by_ranks * size, by_nodes * size)
        if self.hierarchical and self.comm.size > self.topology.size:
            self._node = NodeGossip(self.comm, self.topology, params.size)
        self._place(params, bits)
        if self.topology.size > 1 and (bits or self.overlap or self.mixing_momentum):
            self._make_state(params if self._gpu is None else device.vector(params), bits)

    def _place(self, params: Array, bits: int) -> None:
        """Decide whether to mix on the GPU of the parameters; collective."""
        self._gpu = device.gpu_of(params)
        near = params if self._gpu is not None and params.size and params.dtype in FLOATS else None
        needed = 0 if near is None else self._bytes_on_gpu(device.vector(params), bits)
        if self.comm.size > 1 and not stays_on_gpu(self.comm, near, needed, "gossip"):
            self._gpu = None
        if self._node is not None:
            self._node.gpu = self._gpu

    def _bytes_on_gpu(self, params: Array, bits: int) -> int:
        """Return the size of the state, and of the segments in which exact vectors arrive."""
        share, degree = self._share_of(params), max_degree(self.topology)
        total = share.nbytes * bool(self.mixing_momentum)
        if bits or self.overlap:
            total += (1 + degree) * (share.nbytes + (bits and nbytes(share.size, bits)))
        if self._node is not None or not (bits or self.overlap):
            total += min(degree * params.nbytes, _sums.SEGMENT_BYTES)
        return int(total)

    def _share_of(self, params: Array) -> Array:
        return params if self._node is None else params[self._node.share]

    def _make_state(self, params: Array, bits: int) -> None:
        graph = self.topology if self._node is None else self._node.graph
        share, on_host = self._share_of(params), self._gpu is None
        rule = mixing_rule(self.topology, bits, self.overlap, self.mixing_momentum)
        if rule.momentum:
            self._velocity = (HOST if on_host else memory_of(share)).zeros(share.size, share.dtype)
        if bits or self.overlap:
            copies = PublicCopies if on_host else DeviceCopies
            self._copies = copies(self.comm, graph, rule, share, bits=bits, overlap=self.overlap)
        else:
            self._exact = (ExactMixing if on_host else DeviceMixing)(self.comm, graph, rule, share)

    def _prepare_for_lists(self, params: Array) -> bool:
        """Return whether a step can take a list of vectors; all ranks call it, or none."""
        if device.is_device(params):
            return False
        if self._node is not None:
            return self._node.takes_lists(params.nbytes)
        if self.comm.size == 1 or not is_periodic(self.topology):
            return False
        if self._copies is None and self._exact is None:
            self._plain = PlainMixing(self.comm, self.topology, params)
        return True

    def _step_without_optimizer(self, params: Array) -> None:
        """Do what `step` does for an `Averager`, whose short steps would notice the rest."""
        self._begin_step()
        self.optimizer.steps += 1
        self._mix_share(params) if self._node is None else self._mix(params)
        self._count_step()
        self._step, self._regrouped = self._step + 1, False

    @in_step
    def _mix(self, buffer: Array) -> None:
        if self._node is None:
            self._mix_share(buffer)
        else:
            self._node.mix(buffer, self._mix_share)

    def _mix_share(self, buffer: Array) -> None:
        if self._gpu is not None and type(buffer) is not device.DeviceArray:
            with on_gpu(buffer, self._gpu) as vector:
                self._mix_share(vector)
        elif self._copies is not None:
            self._copies.mix(buffer, self._velocity, self._step)
        elif self._exact is not None and self._velocity is not None:
            self._exact.mix(buffer, self._velocity)
        elif self._plain is not None:
            self._plain.mix(buffer, self._step)
        elif self._node is not None:
            mix = mix_share if self._gpu is None else gpu_collectives.mix_share
            mix(self.comm._transport, buffer, self._node.graph, self._step)
        elif self._gpu is None and device.is_device(buffer):
            with as_vector(buffer) as host:
                super()._mix(host)
        else:
            super()._mix(buffer)

    @on_gpu_of("params")
    def finish(self, params: Array) -> None:
        """Replace the parameters of all ranks by their mean, in place; collective."""
        mean = self.consensus(params)
        if self._copies is not None and not all_finite(mean):
            self._copies.check_finite(params)
        params[:] = mean
        if self._velocity is not None:
            write(None, self._velocity)
        if self._copies is not None:
            self._copies.restore(self._share_of(params))

    @on_gpu_of("params")
    def step(self, params: Array, gradient: Array, samples: tuple[int, int] | None = None) -> None:
        """Update this rank's parameters and mix them; both in place; collective."""
        self._begin_step()
        if self._node is not None and (self.tracking or type(self.optimizer) is not NoOptimizer):
            samples = self._as_one_rank(self._node, params, gradient, samples)
        self._regrouped = False
        if self.tracking:
            gradient = self._track(gradient)
        before = not _adapts_first(self.order, self.overlap)
        if before:
            self._mix(params)
            self._count_step()
        self._adapt(params, gradient, None if self.tracking else samples)
        if not before:
            self._mix(params)
            self._count_step()
        self._step += 1

    @in_step
    def _as_one_rank(
        self, node: NodeGossip, params: Array, gradient: Array, samples: tuple[int, int] | None
    ) -> tuple[int, int]:
        """Give the ranks of a node the same gradient and state; return the node's samples."""
        if self._regrouped:
            self.optimizer.load_state_dict(node.average_state(self.optimizer.state_dict(), params))
            for vector in params, self._last:
                if vector is not None:
                    node.average(vector)
        own, total = (1, self.comm.size) if samples is None or self.tracking else samples
        return node.average_gradients(gradient, own), total

    def _track(self, gradient: Array) -> Array:
        if self._tracked is None or self._last is None:
            self._tracked, self._last = gradient.copy(), gradient.copy()
        else:
            self._mix(self._tracked)
            self._tracked += gradient
            self._tracked -= self._last
            self._last[:] = gradient
        gradient[:] = self._tracked  # a copy, since the optimizer may overwrite it
        return gradient

    def state_dict(self) -> dict[str, Any]:
        """Return the state of this rank, no copy; local.

        Its public copy and its mixing momentum are NumPy arrays, and so copies of those on a GPU.
        """
        state = super().state_dict()
        if self._tracked is not None and self._last is not None:
            state |= {"tracked": self._tracked, "last": self._last}
        own = {}
        if self._copies is not None:
            own["public"] = to_host(self._copies.own)
        if self._velocity is not None:
            own["mixing_velocity"] = to_host(self._velocity)
        if self._node is None:
            return state | own
        # Without a layout, the ranks that load this state still regroup.
        return state | (
            {} if self._regrouped else {"layout": self._node.layout, self._node.key: own}
        )

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a saved state of this rank, after `start`; local.

        With `hierarchical` and another layout of the ranks, the next step gives the ranks of a node
        their mean parameters and optimizer state, and the mixing momentum starts anew.
        """
        super().load_state_dict(state)
        own = state
        if self._node is not None:
            self._regrouped = state.get("layout") != self._node.layout
            own = {} if self._regrouped else state.get(self._node.key, {})
        if self._copies is not None:
            self._copies.restore(own.get("public"))
        if self._velocity is not None:
            write(own.get("mixing_velocity"), self._velocity)
        if "tracked" in state:
            self._tracked, self._last = copied(state["tracked"]), copied(state["last"])


class GossipConfig(MixingConfig):
    """Each step mixes the parameters with those of the neighbors."""

    name: Literal["gossip"] = "gossip"
    # update before mixing, or after it
    order: Literal["adapt-then-combine", "combine-then-adapt"] = "adapt-then-combine"
    tracking: bool = False  # follow an estimate of the mean gradient
    bits: Literal[2, 3, 4, 8] | None = None  # send quantized differences, in bits per parameter
    overlap: bool | None = False  # let a message travel during the next step
    # momentum of the move toward the neighbors; a new run takes 0.6 to 0.9 where that is stable
    mixing_momentum: Annotated[float, Field(ge=0, lt=1)] = 0.0
    # average the gradients of a node exactly, and let the topology join nodes
    hierarchical: bool | None = None

    def _stable_momentum(self) -> float:
        """Return the momentum for a new run, which may resume on any number of ranks."""
        if self.tracking or not _adapts_first(self.order, self.overlap):
            return 0.0
        # On fewer ranks, the directed topologies are symmetric too.
        return default_momentum(make(self.topology, 4), self.bits, bool(self.overlap))

    def check(self, train: TrainConfig, compress: CompressConfig, exchange: ExchangeConfig) -> None:
        """Raise ValueError if settings exclude each other."""
        super().check(train, compress, exchange)
        if self.tracking and self.bits:
            raise ValueError(f"strategy.{_NO_TRACKING}")

    def build(self, parts: Parts) -> Gossip:
        """Return the strategy."""
        overlap = bool(self.overlap) and not self.tracking
        if self.overlap and self.tracking and parts.comm.rank == 0:  # earlier releases took both
            logging.getLogger(__name__).warning("strategy.overlap is not used: %s", _NO_TRACKING)
        momentum = self.mixing_momentum if self._stable_momentum() else 0.0
        # No error: the value may be a default, in the stored settings of a run on another topology.
        if momentum != self.mixing_momentum and parts.comm.rank == 0:
            logging.getLogger(__name__).warning("strategy.%s; it is not used", _NO_MOMENTUM)
        return Gossip(
            *self.mixing(parts),
            self.order,
            self.tracking,
            bits=self.bits,
            overlap=overlap,
            mixing_momentum=momentum,
            hierarchical=self.hierarchical,
        )


@added_attributes(_scratch=lambda old: old._biased[:-1].copy())
class PushSum(Mixing):
    """Stochastic gradient push [1]_: gossip over any directed, connected topology.

    Parameters
    ----------
    comm, optimizer
        As in `Gossip`.
    topology : Topology
        Its weights are not used: every rank sends equal shares to its targets and itself.

    References
    ----------
    .. [1] M. Assran, N. Loizou, N. Ballas, M. Rabbat, "Stochastic gradient push for
       distributed deep learning", ICML 2019, algorithm 1.
    """

    #: the parameters before a state was loaded; a caller who leaves them has written nothing
    _outdated: Array | None = None

    def __init__(
        self, comm: AnyCommunicator, optimizer: Optimizer | None, topology: Topology
    ) -> None:
        super().__init__(comm, optimizer, PushTopology(topology))
        self._biased: Array = np.empty(0)  # parameters times weight; the weight is the last entry

    @on_gpu_of("params")
    def start(self, params: Array) -> None:
        """Broadcast the parameters of rank 0 to all ranks, in place; collective."""
        super().start(params)
        if not on_any_rank(self.comm, not device.is_device(params)):
            connect(self.comm._transport, params)
        self._biased = namespace(params).ones(params.size + 1, params.dtype)
        self._biased[:-1] = params
        self._scratch, self._outdated = namespace(params).empty_like(params), None

    def _written(self, params: Array) -> Array:
        """Return the change of the biased parameters by what the caller has written to `params`.

        A step of the caller's optimizer counts like one of ours. Times the weight, it would make
        ranks with many neighbors count more. Beside an optimizer of ours, the values are kept.
        """
        xp, weight = namespace(params), self._biased[-1]
        if self._outdated is not None and (params == self._outdated).all():
            return xp.zeros_like(params)
        xp.divide(self._biased[:-1], weight, out=self._scratch)
        xp.subtract(params, self._scratch, out=self._scratch)
        if self.optimizer.lr:
            self._scratch *= weight
        return self._scratch

    @on_gpu_of("params")
    def step(self, params: Array, gradient: Array, samples: tuple[int, int] | None = None) -> None:
        """Update the biased parameters, push them, and write the unbiased `params`; collective.

        The optimizer updates `params`, where the gradient was computed, so that weight decay and
        the norms of layers refer to them. The biased parameters move by the same difference.
        """
        self._begin_step()
        biased = self._biased[:-1]
        biased += self._written(params)
        biased -= params
        self._outdated = None
        try:
            self._adapt(params, gradient, samples)
        finally:  # the loop may correct its gradient and repeat the step
            biased += params
        self._mix(self._biased)
        self._count_step()
        namespace(params).divide(biased, self._biased[-1], out=params)
        self._step += 1

    @on_gpu_of("params")
    def consensus(self, params: Array) -> Array:
        """Return the mean of the parameters of all ranks, a new array; collective."""
        self._compare_steps()
        mean = self._biased.copy()
        mean[:-1] += self._written(params)
        self.comm.allreduce(mean, "mean")
        return mean[:-1] / mean[-1]

    @on_gpu_of("params")
    def finish(self, params: Array) -> None:
        """Replace the parameters of all ranks by their mean, in place; collective."""
        super().finish(params)
        self._biased[:-1], self._biased[-1] = params, 1
        self._outdated = None

    def state_dict(self) -> dict[str, Any]:
        """Return the state of this rank, no copy; local."""
        return super().state_dict() | {"biased": self._biased}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a saved state of this rank, after `start`; local."""
        super().load_state_dict(state)
        with device.on(device.gpu_of(self._biased)):
            if self._outdated is None:
                self._outdated = self._biased[:-1] / self._biased[-1]
            self._biased[:] = state["biased"]


class PushSumConfig(MixingConfig):
    """Gossip that also converges to the mean in directed topologies."""

    name: Literal["push-sum"] = "push-sum"

    def build(self, parts: Parts) -> PushSum:
        """Return the strategy."""
        return PushSum(*self.mixing(parts))


@added_attributes(_undirected=None)
class ChocoGossip(Mixing):
    r"""Gossip with compressed messages [1]_, algorithm 2.

    Each rank keeps :math:`\hat x_i`, the copy of its parameters that its neighbours know, and the
    weighted mean of theirs, :math:`s_i = \sum_j w_{ij} \hat x_j`. It sends
    :math:`q_i = Q(x_i - \hat x_i)` and moves by :math:`\gamma (s_i - \hat x_i)`. What the
    compressor Q drops stays in the next difference, which gives error feedback.

    Parameters
    ----------
    comm, optimizer
        As in `Gossip`.
    topology : Topology
        Of period 1, because the weights must be the same in every step.
    compressor : Compressor
        Of the messages; it keeps no residual here. On one rank, and for fewer than
        `paropt_hpc.compress.MIN_ENTRIES` parameters, it is not used: the strategy equals
        `Gossip`, and `sent_whole` holds the reason.
    gamma : float, optional
        How far to move toward the neighbors, in (0, 1]. Default: 0.4, or less where the
        compressor would diverge with that: twice the density for `TopK`.

    References
    ----------
    .. [1] A. Koloskova, S. Stich, M. Jaggi, "Decentralized stochastic optimization and gossip
       algorithms with compressed communication", ICML 2019.
    """

    compressor: Compressor

    def __init__(
        self,
        comm: AnyCommunicator,
        optimizer: Optimizer | None,
        topology: Topology,
        compressor: Compressor,
        gamma: float | None = None,
    ) -> None:
        super().__init__(comm, optimizer, topology)
        _check_fixed(topology)
        if gamma is None:
            signs = compressor._values.type is ValueType.SIGN
            gamma = min(
                _GAMMA, max_gamma(compressor.density, isinstance(compressor, RandomK), signs)
            )
        if not 0 < gamma <= 1:
            raise ConfigError(f"gamma must be in (0, 1], got {gamma}")
        self._given, self._undirected = topology, _balanced(topology, comm.rank)
        self.topology = self._undirected or topology
        self.compressor = compressor
        self.gamma = gamma

    @on_gpu_of("params")
    def start(self, params: Array) -> None:
        """Broadcast the parameters of rank 0, the first public copy, in place; collective."""
        super().start(params)
        xp = namespace(params)
        self.compressor.start(params.size, params.dtype, xp)
        self._public = params.copy()
        self._mixed = params.copy()
        self._scratch = xp.empty_like(params)
        if not on_any_rank(self.comm, xp is np):
            connect(self.comm._transport, params)

    @on_gpu_of("params")
    def step(self, params: Array, gradient: Array, samples: tuple[int, int] | None = None) -> None:
        """Update this rank's parameters and mix in the neighbours' public copies; collective."""
        self._adapt(params, gradient, samples)
        if not self.sent_whole:  # a step in which the compressor raises does not count
            subtract = namespace(params).subtract
            subtract(params, self._public, out=self._scratch)
            message = self.compressor.encode(self._scratch)
        self._count_step()
        self._step += 1
        if self.sent_whole:
            self._mix(params)
            self._public[:] = self._mixed[:] = params  # a run on more ranks resumes from it
            return
        own_weight = self.topology.neighbors(self.comm.rank).own_weight
        self.compressor.decompress_add(message, self._public)
        self.compressor.decompress_add(message, self._mixed, own_weight)
        self.comm._transport.exchanges -= 1  # this one counts as a step
        for _, weight, received in self.comm.neighbor_exchange_bytes(message, self.topology):
            self.compressor.decompress_add(received, self._mixed, weight)
        subtract(self._mixed, self._public, out=self._scratch)
        self._scratch *= self.gamma
        params += self._scratch

    def state_dict(self) -> dict[str, Any]:
        """Return the state of this rank, no copy; local."""
        copies = {"public": self._public, "mixed": self._mixed}
        if self.topology is self._undirected:
            copies["undirected"] = True
        return super().state_dict() | copies | {"compressor": self.compressor.counters()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a saved state of this rank, after `start`; local."""
        super().load_state_dict(state)
        if "public" not in state:
            state = compat("stored:choco")(state)
        if self._undirected is not None:  # "mixed" fits only the weights that it was summed with
            self.topology = self._undirected if "undirected" in state else self._given
        with device.on(device.gpu_of(self._public)):
            self._public[:], self._mixed[:] = state["public"], state["mixed"]
        self.compressor.load_counters(state["compressor"])


class ChocoConfig(MixingConfig):
    """Gossip with compressed messages; needs a `compress.method`."""

    name: Literal["choco"] = "choco"
    # share of the way to the neighbors; by default lower for a low density
    gamma: Annotated[float, Field(gt=0, le=1)] = _GAMMA

    compresses = True

    def check(self, train: TrainConfig, compress: CompressConfig, exchange: ExchangeConfig) -> None:
        """Raise ValueError if there is no compressor."""
        super().check(train, compress, exchange)
        if compress.method == "none":
            raise ValueError("strategy.name = 'choco' needs a compress.method, such as 'topk'")

    def build(self, parts: Parts) -> ChocoGossip:
        """Return the strategy."""
        compressor = parts.compressor()
        assert compressor is not None  # see `check`
        return ChocoGossip(*self.mixing(parts), compressor, self.gamma)
