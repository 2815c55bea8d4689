"""The steps and the state, by ranks or by nodes; the package's docstring has the outline.

By nodes, each rank sends the messages of its shard of the node's sum, and decodes those of all
shards. So no leader works for the others, and only messages are spread within a node.
"""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.core.collective_base import before_sending
from paropt_hpc.comm.intra_node import nodes_of
from paropt_hpc.compress import TopK, Whole, why_whole
from paropt_hpc.errors import MessageError, on_every_rank
from paropt_hpc.exchange.exchange import Span, unmeasured
from paropt_hpc.exchange.hierarchical.layout import Nodes, leaders_of, log_hint, needs_hint
from paropt_hpc.exchange.hierarchical.node_sum import NodeSum
from paropt_hpc.exchange.reduce_scatter import ranges_of
from paropt_hpc.exchange.reducer import ONE_NODE, ClippedSteps, Shapes, State, entries_in, filled
from paropt_hpc.exchange.sparse_sum import native
from paropt_hpc.exchange.sparse_sum.gpu import MessageStep
from paropt_hpc.exchange.state_placement import common_module
from paropt_hpc.exchange.topk.base import TopKBase, drop_nonfinite, without_shares
from paropt_hpc.exchange.topk.density_control import TopKSettings
from paropt_hpc.exchange.topk.gpu import Tables
from paropt_hpc.exchange.topk.send_log import Sent
from paropt_hpc.exchange.topk.sender import (
    Scales,
    Sender,
    borders_in,
    link_bits,
    shard_count,
    write_mean,
)
from paropt_hpc.kernels import arrays, topk
from paropt_hpc.kernels.array_list import Vector, copy_vector, is_list, on_vector
from paropt_hpc.kernels.backend import implementation
from paropt_hpc.kernels.device import DeviceArray
from paropt_hpc.kernels.gpu import creation
from paropt_hpc.kernels.memory import FLOATS, memory_of
from paropt_hpc.kernels.message import max_bytes

_NOTHING = np.empty(0, np.uint8)


class NodeState:
    """Saves and loads a sender whose residual covers this rank's shard of `n` entries.

    Attributes
    ----------
    loaded : dict
        A state of any layout, which the next step must `distribute`; else empty.
    """

    def __init__(self, node: NodeSum, sender: Sender, shards: list[slice], n: int) -> None:
        self._node, self._sender, self._shares, self._n = node, sender, shards, n
        self.loaded: dict[str, Any] = {}

    @property
    def residual(self) -> NDArray[Any] | None:
        """The residual of this rank alone: None once it is part of the node's."""
        return self.loaded.get("compressor", {}).get("residual")

    def distribute(self) -> None:
        """Sum the loaded residuals over the node. On the same layout that only adds zeros."""
        saved = without_shares(arrays.placed(self.loaded, arrays.to_host))["compressor"]
        own = self._sender.residual
        whole = saved["residual"] if "residual" in saved else np.zeros(self._n, own.dtype)
        whole = np.asarray(whole, own.dtype).reshape(self._n)  # `loaded` is a copy
        saved["residual"] = arrays.like(self._node.reduce(whole, self._shares), own)
        self._sender.load_state_dict(saved)
        self.loaded = {}

    def state_dict(self) -> dict[str, Any]:
        """Return the state of this rank, without copies; local."""
        if self.loaded:
            return self.loaded
        nodes, counters = self._node.nodes, self._sender.state_dict()
        shard = {"residual": counters.pop("residual")}
        start = self._shares[nodes.local_rank].start
        shard |= {"start": start, "entries": self._n, "layout": nodes.checksum}
        return {"compressor": counters, "share": shard}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state of any sparse exchange; local, but every rank must load one."""
        self._sender.load_counters(state["compressor"])
        self.loaded = arrays.placed(state, arrays.copied)


class Plan(NamedTuple):
    """What the native step needs beside its arguments; ``csrc/bindings/mpi_topk.hpp`` reads it."""

    kernels: Any
    hints: arrays.Array  # of the selection, for each range
    shares: list[int]  # the borders of those that are sent
    by_nodes: bool
    has_owners: bool
    borders: arrays.Array  # of the blocks; this and `mean_squares` are empty without scales
    mean_squares: arrays.Array
    block_dots: arrays.Array  # empty unless the lags of arrays count
    totals: arrays.Array


class TopKReducer(TopKBase):
    """Averages by Top-k with quantized values and error feedback.

    If it is `hierarchical`, it selects from the sum of each node, and is exact on a single one.
    """

    sender: Sender  # the rule of this rank, unless the steps are exact

    def __init__(
        self, comm: Communicator, settings: TopKSettings, hierarchical: bool | None
    ) -> None:
        self.comm = comm
        self.settings = settings
        self.hierarchical = hierarchical
        self.density = settings.density
        self.warm_up = int(settings.warmup_steps)
        self._clipped = ClippedSteps()
        self._whole = Whole(TopK(1.0))  # the residual of a loaded state, while steps are exact

    def start(self, shapes: Shapes, dtype: np.dtype[Any], xp: Any) -> None:
        """See `Reducer`."""
        comm = self.comm
        self._n = entries_in(shapes)
        is_one_node = self.hierarchical and comm.shape.nodes == 1
        self.why_exact = why_whole(self._n, comm.size) or (ONE_NODE if is_one_node else "")
        if self.why_exact:
            self._whole.start(self._n, dtype, xp)
            return
        nodes = Nodes(leaders_of(comm) if self.hierarchical else range(comm.size), comm.rank)
        xp = common_module(comm, xp) if nodes.count < comm.size else xp
        self._start_sender(nodes, list(map(math.prod, filled(shapes))), dtype, xp)
        self._is_on_gpu = xp is not np
        if self._is_on_gpu:
            self._tables = Tables(self.sender, self._sent, self._members, self._local)
        self._plan = self._new_plan() if xp is np and native.is_available(comm) else None
        has_group = comm.transport.group is not None
        self._sums_natively = bool(self._plan and self._shared) and has_group
        if needs_hint(comm, self.hierarchical):
            hint_at_nodes(comm, self._n, dtype, self.settings.density, self.settings.bits)

    def _start_sender(self, nodes: Nodes, sizes: list[int], dtype: np.dtype[Any], xp: Any) -> None:
        """Divide the vector among the ranks of a node, and allocate the state of this one."""
        comm = self.comm
        n = self._n
        by_nodes = nodes.count < comm.size
        self._local = nodes.local_rank
        self._sent = ranges_of(n, shard_count(n, self.settings.density, nodes.count, nodes.shares))
        self._shares = nodes.padded(self._sent)
        self._members = nodes_of(comm) if by_nodes else [(rank,) for rank in range(comm.size)]
        shard = self._shares[self._local]
        residual = arrays.aligned_zeros(shard.stop - shard.start, dtype, xp)
        memory_of(residual).check_array("gradient", residual, FLOATS)
        scales = None
        if self.settings.has_scales:
            scales = Scales(sizes, self._sent, shard, list(map(len, self._members)), xp)
        own = next(node for node, ranks in enumerate(self._members) if comm.rank in ranks)
        self.sender = Sender(self.settings, residual, comm.rank, own, nodes.count, scales)
        self._node = NodeSum(comm, nodes)
        self._shared = NodeState(self._node, self.sender, self._shares, n) if by_nodes else None

    def _new_plan(self) -> Plan:
        sender = self.sender
        return Plan(
            kernels=implementation().sparse_kernels(),
            hints=np.tile(topk.Hint().words, len(sender.ranges)),
            shares=[0, *(one.stop for one in self._sent)],
            by_nodes=self._shared is not None,
            has_owners=len(sender.ranges) > 1,
            borders=sender.scales.borders if sender.scales else _NOTHING,
            mean_squares=sender.scales.mean_squares if sender.scales else _NOTHING,
            block_dots=_NOTHING if sender.block_dots is None else sender.block_dots.ravel(),
            totals=sender.totals,
        )

    def max_bytes(self, shapes: Shapes) -> int:
        """See `Reducer`: the warm-up on four nodes, which send twice as often as an all-reduce."""
        assert self.settings.bits is not None
        return 2 * (entries_in(shapes) * (self.settings.bits + 1) // 8 + 2 * len(shapes))

    def peak_finder(self) -> Callable[[], float] | None:
        """See `Reducer`."""
        if self.why_exact:
            return None
        return float if self._is_on_gpu else native.last_bound(self.comm)  # a GPU tells its step

    def note_clipping(self, factor: float) -> None:
        """See `Reducer`."""
        if self.settings.density < 1 and not self.why_exact and self.comm.rank == 0:
            self._clipped.note(factor)

    def sent_in(self, steps: int) -> Sent:
        """Return what this rank has sent in its last steps, if it has scales."""
        log = None if self.why_exact else self.sender.log
        return log.last(steps) if log else Sent()

    def send_all_next(self) -> None:
        """Move the closed loop to its top, where a step leaves next to no residual."""
        for level in self.sender.levels:
            level.height = level.top

    @property
    def residual(self) -> arrays.Array | None:
        """The residual of this rank alone: None once it is part of the node's."""
        return self.sender.residual if self._shared is None else self._shared.residual

    @property
    def has_residual_to_deliver(self) -> bool:
        """See `Reducer`."""
        return bool(self._whole.residual.size)

    def state_dict(self) -> State:
        """See `Reducer`."""
        if self.why_exact:
            return {"compressor": self._whole.state_dict()}
        if self._shared is None:
            return {"compressor": self.sender.state_dict()} | self.sender.estimates()
        return self._shared.state_dict() | self.sender.estimates()

    def load_state_dict(self, state: State) -> None:
        """See `Reducer`; it takes the state of any sparse exchange."""
        if self.why_exact:
            self._whole.load_state_dict(without_shares(state)["compressor"])
            return
        self.sender.load_estimates(state)
        if self._shared is None:
            self.sender.load_state_dict(without_shares(state)["compressor"])
        else:
            self._shared.load_state_dict(state)

    def average_into(self, source: Vector, target: Vector) -> None:
        """See `Reducer`."""
        if self.why_exact:
            on_vector(self._deliver, source, target)
            return
        if type(self.sender.residual) is not np.ndarray:
            on_vector(self._average_on_gpu, source, target)
        elif type(target) is DeviceArray:
            with arrays.on_the_host(copy_vector(source, target)) as host:
                self.average(host, host, unmeasured)
        else:
            self.average(source, target, unmeasured)
        if self.sender.nonfinite:
            drop_nonfinite(self.sender.residual)

    @arrays.on_gpu_of("gradient")
    def _deliver(self, gradient: arrays.Array) -> None:
        with before_sending:
            self._whole.take(gradient)
        self.comm.allreduce(gradient, "mean")

    @arrays.on_gpu_of("gradient")
    def _average_on_gpu(self, gradient: arrays.Array) -> None:
        self.average(gradient, gradient, unmeasured)

    def average(self, source: Vector, target: Vector, span: Span) -> None:
        """Take a compressed step, whose encoding `span` times; collective."""
        if not self._plan and (is_list(source) or is_list(target)):
            on_vector(lambda vector: self.average(vector, vector, span), source, target)
            return
        if self._shared is None:
            (self._gpu_step if self._is_on_gpu else self._step)(source, target, span)
            return
        with self._node:
            if self._shared.loaded:
                self._shared.distribute()
            if self._sums_natively:
                self._step(source, target, span)
                return
            self._check("gradient", target, self._n, writable=True)
            if self._is_on_gpu:
                self._gpu_step(copy_vector(source, target), target, span)
                return
            own = self._node.reduce(source, self._shares, in_place=source is target)
            with self._node.outlasting(stages=1):
                self._step(own, target, span)

    def _check(self, name: str, vector: arrays.Array, length: int, *, writable: bool) -> None:
        residual = self.sender.residual
        if not is_list(vector):
            memory_of(residual).check_array(
                name, vector, (residual.dtype,), writable=writable, length=length
            )

    def _step(self, own: Any, target: Any, span: Span) -> None:
        sender = self.sender
        done = None
        if self._plan:
            rules = sender.rules()
            arguments = own, target, sender.residual, rules, self._plan, self._sums_natively
            done = self.comm.transport.shortcuts.top_k(*arguments)
        if done is None:
            length = self._n if self._sums_natively else len(sender.residual)
            self._check("gradient", own, length, writable=False)
            self._check("gradient", target, self._n, writable=True)
            if not self._plan:
                self._reference_step(np.asarray(own), np.asarray(target), span)
                return
            done = self._counted_step(arguments)
        sender.nonfinite = done[0]
        sender.end_step(rules)

    def _counted_step(self, arguments: tuple[Any, ...]) -> Any:
        """Take the native step in checking mode, or on an emulated link."""
        transport = self.comm.transport
        start = transport.begin()
        with transport.collective("sparse_allreduce", f"bounded, {self._n} entries"):
            _, sent, received, rounds = done = transport.entries.top_k(*arguments)
        transport.finish("allgather_bytes", start, sent, received, rounds=rounds)
        return done

    def _gpu_step(self, source: arrays.Array, target: arrays.Array, span: Span) -> None:
        """Take the whole step, with the node's sum, by the communicator's route."""
        comm = self.comm
        self._check("gradient", source, self._n, writable=False)
        self._check("gradient", target, self._n, writable=True)
        own, target = creation.asarray(source), creation.asarray(target)
        layout = f"{len(self._members)} groups of {len(self._sent)} senders"
        call = f"Top-k with bits of {self._n} {target.dtype.name} in {layout}"
        with MessageStep.of(comm, call, target) as step:
            if self._shared is not None:
                own = self._node.reduce(own, self._shares)
            with self._node.outlasting(stages=int(self._shared is not None)):
                messages = self._tables.exchange(step, own, span)
            self._tables.write_mean(step, messages, target)

    def _reference_step(self, own: arrays.Array, target: arrays.Array, span: Span) -> None:
        """Do what the native step does."""
        comm, sends, scales = self.comm, self._local < len(self._sent), self.sender.scales
        with span("compress"):
            parts = self.sender.to_owners(own)
        arrived = self._swap(parts if sends else {}) if parts else []
        try:
            with span("compress"):
                message = self.sender.to_all(own, arrived)
        except MessageError:
            message = _NOTHING  # which all ranks refuse
        messages = comm.allgather_bytes(message if sends else _NOTHING)
        try:
            for local, shard in enumerate(self._sent):
                of_share = [messages[ranks[local]] for ranks in self._members]
                borders = borders_in(scales.borders, shard) if scales else None
                write_mean(of_share, target[shard], comm.size, borders)
        except MessageError as error:
            raise on_every_rank(error) from None

    def _swap(self, parts: dict[int, arrays.Array]) -> list[arrays.Array]:
        """Send messages to this rank's peers on some nodes, and return theirs; collective."""
        peers = [self._members[node][self._local] for node in parts]
        outgoing = [_NOTHING] * self.comm.size
        for peer, message in zip(peers, parts.values(), strict=True):
            outgoing[peer] = message
        arrived = self.comm.alltoall_bytes(outgoing)
        return [arrived[peer] for peer in peers]


def hint_at_nodes(
    comm: Communicator, n: int, dtype: np.dtype[Any], density: float, bits: int | None
) -> None:
    """Log what `hierarchical` would save a Top-k of `n` entries, with or without bits; local."""
    sizes = list(map(len, nodes_of(comm)))
    by_ranks, by_nodes = (int(one * n / 8) for one in link_bits(density, bits or 16, sizes))
    if not bits:  # every message reaches every other node, unless a dense all-reduce sends less
        dense = 2 * n * np.dtype(dtype).itemsize // len(sizes)
        gathered = max(sizes) * max_bytes(n, min(n, math.ceil(density * n)), np.dtype(dtype))
        by_ranks = (len(sizes) - 1) * min(dense, gathered)
    log_hint(comm, "Top-k", "exchange", by_ranks, by_nodes)
