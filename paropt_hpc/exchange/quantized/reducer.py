"""The mean of `bits` without a density, and of ``method="quantized"`` while it has no references.

Blocks and shards depend on the arrays and on the ranks, so a residual cannot move with them. It
becomes the *unsent* vector, which the next steps add to their gradients.
"""

import logging
import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from types import SimpleNamespace
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.gpu.collectives import planned_step
from paropt_hpc.comm.gpu.nccl import Nccl
from paropt_hpc.comm.gpu.route_choice import agreed_route
from paropt_hpc.compress.arithmetic import add, scale
from paropt_hpc.compress.whole import why_whole
from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange import reducer
from paropt_hpc.exchange.hierarchical import node_sum
from paropt_hpc.exchange.hierarchical.layout import Nodes, leaders_of
from paropt_hpc.exchange.hierarchical.node_sum import NodePeers, on_host
from paropt_hpc.exchange.low_rank import bit_budget
from paropt_hpc.exchange.low_rank.schedule import WARM_UP_STEPS
from paropt_hpc.exchange.low_rank.shard import LowRankShard
from paropt_hpc.exchange.quantized import native_step
from paropt_hpc.exchange.quantized.quantizer import Passes
from paropt_hpc.exchange.quantized.shard import QuantizedShard
from paropt_hpc.exchange.reduce_scatter import Peers
from paropt_hpc.exchange.reducer import Reducer, Sending, Shapes, State, entries_in, widened_vector
from paropt_hpc.exchange.state_placement import common_module
from paropt_hpc.kernels import arrays, device
from paropt_hpc.kernels.array_list import Vector, copy_vector, is_list, on_plain, on_vector
from paropt_hpc.kernels.few_bits import BITS, nbytes, padded
from paropt_hpc.kernels.memory import ALL_FLOATS, FLOATS, memory_of
from paropt_hpc.kernels.reference.few_bits import block_of

_MAX_FLOAT16 = 65504.0

Shard = QuantizedShard | LowRankShard  # the compressor of one rank's shard
_Matrices = Sequence[tuple[int, ...]]  # the shapes that low-rank compression goes by


def checked_bits(bits: float) -> float:
    """Return the bits per entry, as an int from 1 on; raise ConfigError if no rule has them."""
    if bits not in (*bit_budget.BITS, *BITS):
        raise ConfigError(f"bits must be 0.25, 0.5, 1, 2, 3, 4 or 8, got {bits!r}")
    return int(bits) if bits >= 1 else float(bits)


class QuantizedReducer(Reducer):
    """Sends so many `bits` per entry; below 2, as a low-rank part plus Top-k.

    It is exact on a single node if it is `hierarchical`. If it `aligns`, each array begins a block.

    Attributes
    ----------
    start_steps : int
        Those of the compression warm-up below 2 bits; set it before `start`.
    nodes : Nodes
        The layout that the state belongs to, if there is a state.
    """

    bits: Any
    start_steps = WARM_UP_STEPS
    _share: Shard | None = None  # None on a single rank, and for a short vector
    _unsent: arrays.Array  # what each of the next `_unsent_steps` adds
    _unsent_steps = 0
    _peak = math.inf

    def __init__(
        self, comm: Communicator, bits: float, hierarchical: bool | None, *, aligns: bool
    ) -> None:
        self.comm = comm
        self.bits = checked_bits(bits)
        self._clipped = reducer.ClippedSteps()
        self.is_one_node = bool(hierarchical) and comm.shape.nodes == 1
        self.has_residual = self.bits < 4
        if self.bits >= 2:
            self.stride = block_of(self.bits)
            self.block = self.stride if aligns else 1
            self.needs_state = False
        else:
            self.warm_up = WARM_UP_STEPS
            self.needs_state = not self.is_one_node

    def __setstate__(self, state: dict[str, Any]) -> None:
        if "exchange" in state:
            from paropt_hpc._stored import averager_pickles

            state = averager_pickles.quantized(state)
        vars(self).update(state)

    @property
    def sending(self) -> Sending:
        """See `Reducer`."""
        return Sending("quantized" if self.bits >= 2 else "low rank")

    def start(self, shapes: Shapes, dtype: np.dtype[Any], xp: Any) -> None:
        """See `Reducer`."""
        n = entries_in(shapes)
        self._share = None
        self._unsent_steps = 0
        if not (whole := why_whole(n, self.comm.size)):
            self.allocate(n, reducer.filled(shapes), xp, is_direct=True)
        self.why_exact = whole or (reducer.ONE_NODE if self.is_one_node else "")

    def allocate(self, n: int, matrices: _Matrices, xp: Any, *, is_direct: bool) -> None:
        """Start on a vector that is worth compressing; local.

        If it `is_direct`, all ranks pass the same `xp`. Otherwise only `average` takes steps.
        """
        self._n = n
        self._matrices = matrices
        self._xp = xp
        self._is_direct = is_direct
        self._leaders = leaders_of(self.comm)
        self._must_agree = self.bits >= 2  # low-rank compression is always on the host
        self._arrange(self._leaders, xp)

    def _arrange(self, leaders: Sequence[int], xp: Any) -> Shard:
        """Start anew on these nodes; local."""
        comm = self.comm
        nodes = self.nodes = Nodes(leaders, comm.rank)
        self._node = NodePeers(comm, nodes) if nodes.count < nodes.size else None
        self._staging = arrays.Scratch()
        self._unsent = np.empty(0, np.float32)
        self._unsent_steps = 0
        self._native: native_step.NativeStep | None = None
        shard = self._share = self._new_shard(
            nodes, self._node or comm, self._n, self._matrices, xp
        )
        if self._is_direct and xp is np and isinstance(shard, QuantizedShard):
            shard.use_direct_steps()
            if shard.segment_count == 1 and native_step.is_available(comm, self._node):
                self._native = native_step.NativeStep(comm, nodes, self._node, self._n, shard)
        return shard

    def _new_shard(self, nodes: Nodes, peers: Peers, n: int, matrices: _Matrices, xp: Any) -> Shard:
        if self.bits < 2:
            return LowRankShard(
                nodes, peers, matrices, self.bits, self.start_steps, Passes().buffer
            )
        return QuantizedShard(self.comm, nodes, peers, n, self.bits, xp)

    def average_into(self, source: Vector, target: Vector) -> None:
        """See `Reducer`."""
        if self.why_exact:
            on_vector(self._average_exactly, source, target)
            return
        peak = None
        if self._native is not None and not self._unsent_steps:
            peak = self._native.without_references(source, target)
        self._peak = self._average_in_python(source, target) if peak is None else peak

    def _average_in_python(self, source: Vector, target: Vector) -> float:
        """Take a step, and return a bound on the first entries of the mean's blocks."""
        shard = self._share
        assert shard is not None
        if self._xp is not np:
            on_vector(self.average, source, target)
            if self._node is None and not (shard.needs_host or self._unsent_steps):
                return 0.0  # the decoder has set the step's NaN flag
        elif self._unsent_steps or (shard.needs_host and source.dtype != np.float32):
            with np.errstate(over="ignore"):
                vector = copy_vector(source, self._staging.take(self._n, np.float32))
            self.average(vector)
            copy_vector(vector, target)
        elif self._node is not None:
            self._by_nodes(self._node, shard, source, target)
        elif isinstance(shard, QuantizedShard):
            return shard.average_into(source, target)
        else:
            on_plain(lambda x: shard.average(x.views() if is_list(x) else x), source, target)
        return math.inf

    def _by_nodes(self, node: NodePeers, shard: Shard, source: Vector, target: Vector) -> None:
        with node:
            if source.dtype == np.float32:
                own = node.reduce(source, shard.shares, in_place=source is target)
            else:
                own = node.reduce_as_float32(source, shard.shares)
            scale(own, self.nodes.count / self.nodes.size)
            shard.average(own)
            node.gather(target, shard.shares, own)

    def average(self, gradient: arrays.Array) -> None:
        """Average any vector in place, by a copy if its dtype or device needs one; collective."""
        if self._node is not None and self._must_agree:
            self._agree_on_memory(self._node)
        assert self._share is not None
        needs_float32 = self._share.needs_host or self._node is not None
        needs_host = self._share.needs_host or (self._node is not None and self._xp is np)
        source = vector = arrays.to_host(gradient) if needs_host else gradient
        if self._node is not None and not needs_host:
            source = vector = self._xp.asarray(gradient)  # Numba lacks the operators
        if source.dtype.itemsize > 4:  # a residual is added after the rounding to float32
            needs_float32 |= self._unsent_steps > 0 or not _is_plain_float64(source)
        if needs_float32 and source.dtype != np.float32:
            vector = self._staging.take(len(source), np.float32, arrays.namespace(source))
            with np.errstate(over="ignore"):
                vector[:] = source
        self._average(self._share, vector)
        if vector is not source:
            if source.dtype == np.float16:  # or rounding would look like an overflow
                arrays.namespace(vector).clip(vector, -_MAX_FLOAT16, _MAX_FLOAT16, out=vector)
            source[:] = vector
        if needs_host:
            arrays.copy_to_device(source, gradient)
        elif source is not gradient and not device.is_device(gradient):
            arrays.to_host(source, gradient)

    def _agree_on_memory(self, node: NodePeers) -> None:
        """Move the state to the host unless all ranks have a GPU; collective.

        This waits for the first step, since a rank may start alone, for example to load a state.
        """
        with node:
            xp = common_module(self.comm, self._xp)
        self._must_agree = False
        if xp is not self._xp:
            self._xp = xp
            self.load_state_dict(self.state_dict())

    def _average(self, shard: Shard, vector: arrays.Array) -> None:
        if isinstance(shard, QuantizedShard):
            shard.bits = self.bits
        if self._unsent_steps:
            add(vector, arrays.like(self._unsent.astype(vector.dtype, copy=False), vector))
        if (node := self._node) is None:
            with self._planned(shard, vector):
                shard.average(vector)
        elif vector.shape == (self._n,):
            if device.is_device(vector):
                memory_of(vector).check_array("gradient", vector, FLOATS, writable=True)
            with node, self._planned(shard, vector):
                self.nodes.average(vector, shard.shares, node.reduce, shard.average, node.gather)
        else:
            raise ValueError(f"gradient must have the shape ({self._n},), got {vector.shape}")
        self._count_unsent(vector)

    def _planned(self, shard: Shard, vector: arrays.Array) -> AbstractContextManager[None]:
        """Return the block of a step by NCCL, in which the host only enqueues; collective."""
        if self._xp is np or not isinstance(shard, QuantizedShard):
            return nullcontext()
        transport = self.comm.transport
        transport.begin()
        if not isinstance(route := agreed_route(transport, square := shard.square), Nccl):
            return nullcontext()
        view = memory_of(square).check_array("gradient", vector, ALL_FLOATS, writable=True)
        if padded(view.size) != padded(self._n):
            raise ValueError(f"gradient must have {self._n} entries, got {view.size}")
        call = f"the mean of {self._n} entries in {shard.bits} bits"
        return planned_step(transport, route, "swap", call, device.vector(view))

    def _average_exactly(self, gradient: arrays.Array) -> None:
        add(gradient, arrays.like(self._unsent.astype(gradient.dtype), gradient))
        self._count_unsent(self.comm.allreduce(gradient, "mean"))

    def _count_unsent(self, mean: arrays.Array) -> None:
        if self._unsent_steps and arrays.all_finite(mean):
            self._unsent_steps -= 1
            if not self._unsent_steps:
                self._unsent = np.empty(0, np.float32)

    def max_bytes(self, shapes: Shapes) -> int:
        """See `Reducer`."""
        return nbytes(entries_in(shapes), max(2, self.bits))

    def peak_finder(self) -> Callable[[], float]:
        """See `Reducer`."""
        return self._last_peak

    def _last_peak(self) -> float:
        return self._peak

    def note_clipping(self, factor: float) -> None:
        """See `Reducer`."""
        shard = self._share
        if isinstance(shard, LowRankShard):
            shard.clipping.note(factor)
        if shard is not None and shard.is_warm and self.bits <= 2 and self.comm.rank == 0:
            self._clipped.note(factor)

    @property
    def has_residual_to_deliver(self) -> bool:
        """See `Reducer`."""
        return bool(self._unsent_steps)

    def has_state(self, entries: int | None, ranks: int) -> bool:
        """See `Reducer`."""
        return ranks > 1 if entries is None else not why_whole(entries, ranks)

    def state_dict(self) -> State:
        """See `Reducer`. A single rank has none, but for a residual of more ranks."""
        unsent = {"unsent": self._unsent, "steps": self._unsent_steps} if self._unsent_steps else {}
        if self._share is None:
            return {"nodes": unsent} if unsent else {}
        own = self._share.state_dict()
        if list(self.nodes.leaders) != self._leaders:  # it continues a state without "nodes"
            return own
        nodes = {"leaders": np.array(self._leaders, np.int32)} | unsent
        return {"nodes": nodes} | ({self.nodes.key: own} if own and self._node else own)

    def load_state_dict(self, state: State) -> None:
        """See `Reducer`. It ignores the state of another number of ranks."""
        if self.comm.size == 1:
            self._load_unsent(state.get("nodes", {}))
        if self._share is None or not state:
            return
        if "nodes" not in state:  # up to release 0.6.0, every rank counted as a node
            if not self._arrange(range(self.comm.size), self._xp).load_state_dict(state):
                self._arrange(self._leaders, self._xp)
            return
        leaders = on_host(state["nodes"]["leaders"]).tolist()
        if len(leaders) != self.comm.size:
            return
        has_moved = leaders != self._leaders
        shard = self._arrange(leaders, np if has_moved else self._xp)
        if self.nodes.key not in state and any(key.startswith("share ") for key in state):
            logging.getLogger(node_sum.__name__).warning(
                "rank %d has loaded the compression state of another local rank, so its share of "
                "the gradient starts afresh; save and load the state on every rank",
                self.comm.rank,
            )
        shard.load_state_dict(state.get(self.nodes.key, state))
        self._load_unsent(state["nodes"])
        if has_moved:
            self.hand_over()

    def _load_unsent(self, saved: State) -> None:
        if "unsent" in saved:
            self._unsent = on_host(saved["unsent"]).astype(np.float32)
            self._unsent_steps = int(saved["steps"])

    def hand_over(self) -> None:
        """Start anew on the present nodes, and add the residuals to the next gradients."""
        old = self._share
        assert old is not None
        unsent = np.zeros(self._n, np.float32)
        old.add_unsent(unsent[old.shares[self.nodes.local_rank]])
        unsent *= self.comm.size  # the mean divides it again
        if self._unsent_steps:
            unsent += self._unsent_steps * self._unsent
        self._arrange(self._leaders, self._xp)
        self._unsent = unsent / np.float32(old.delay)
        self._unsent_steps = old.delay

    def rolled_back(self) -> AbstractContextManager[None]:
        """See `Reducer`."""
        shard = self._share
        assert shard is not None
        return reducer.rolled_back(shard.state_dict(), shard.load_state_dict)

    def widened(self, state: State, old: Shapes, new: Shapes) -> State:
        """See `Reducer`. Below 2 bits, the compression warm-up finds the subspaces again."""
        if why_whole(entries_in(old), self.comm.size):
            if "unsent" not in (nodes := state.get("nodes", {})):
                return {}
            return {"nodes": nodes | {"unsent": widened_vector(nodes["unsent"], old, new)}}
        before = QuantizedReducer(self.comm, self.bits, None, aligns=False)
        before.start(old, np.dtype(np.float32), np)
        before.load_state_dict(state)
        found = QuantizedReducer.state_dict(self)
        if self.bits >= 2:  # a step without second moments would not keep its rounding errors
            saved = quantizer_in(before.state_dict())
            own = quantizer_in(found)
            whole = np.zeros(entries_in(old), np.uint16)
            shard = whole[before.nodes.shard_of(whole.size)]
            shard[:] = saved["square"][: shard.size]
            whole = widened_vector(self.comm.allreduce(whole, "max"), old, new)
            if self.bits >= 4 and any(math.prod(x) % self.block for x in [*old.values()][:-1]):
                from paropt_hpc._stored import averager_states

                averager_states.clear(whole, old, new)
            shard = whole[self.nodes.shard_of(whole.size)]
            own["square"] = np.pad(shard, (0, padded(shard.size) - shard.size))
            own["steps"] = saved["steps"]
        if self.bits < 4:
            before.hand_over()
            nodes = before.state_dict()["nodes"]
            found["nodes"] = nodes | {"unsent": widened_vector(nodes["unsent"], old, new)}
        return found

    def resharded(self, counters: State, shapes: Shapes, job: reducer.SavedJob) -> State:
        """See `Reducer`."""
        comm = self.comm
        nodes: State = {"leaders": np.array(leaders_of(comm), np.int32)}
        if self.bits < 4:
            total = np.zeros(entries_in(shapes), np.float32)
            with comm.raise_on_all_ranks():
                delays = [
                    self._inherit(total, shapes, job.size, *job.read(i)) for i in job.inherited
                ]
            steps = int(comm.gather_scalars(max(delays, default=1)).max())
            total *= job.factor * job.size / steps
            nodes |= {"unsent": total, "steps": steps}
        return {"nodes": nodes}

    def _inherit(
        self, total: arrays.Array, shapes: Shapes, size: int, rank: int, state: State
    ) -> int:
        """Add what a saved rank owes to the mean; return the steps over which to deliver it."""
        saved = state.get("nodes", {})
        if "unsent" in saved:
            total += saved["unsent"] * np.float32(saved["steps"] / size)
        if size == 1:
            return int(saved.get("steps", 1))
        nodes = Nodes([int(one) for one in saved.get("leaders", range(size))], rank)
        ranks = nodes.alike(nodes.local_ranks)
        peers: Any = SimpleNamespace(rank=ranks.index(nodes.rank), size=len(ranks))
        # Only the compressor of that rank can interpret its residuals.
        shard = self._new_shard(nodes, peers, total.size, reducer.filled(shapes), np)
        if shard.load_state_dict(state.get(nodes.key, state)):
            state.clear()  # the shard has a copy
            shard.add_unsent(total[shard.shares[nodes.local_rank]])
        return shard.delay


def quantizer_in(state: State) -> State:
    """Return the part of a state that has the vectors of 2 to 8 bits; empty if there are none."""
    shard = next((one for key, one in state.items() if key.startswith("share ")), state)
    return shard.get("few_bits", {})


def _is_plain_float64(vector: arrays.Array) -> bool:
    """Return whether the kernels can read it where it is."""
    if isinstance(vector, np.ndarray):
        return bool(
            vector.dtype == np.float64 and vector.flags.c_contiguous and vector.flags.aligned
        )
    strides = getattr(vector, "__cuda_array_interface__", {}).get("strides")
    return bool(vector.dtype == np.float64) and strides in (None, (8,))
