"""The calls of a step of tracked gossip, on whole vectors.

The ranks of a node average their gradients exactly, and each tracks one shard of the vector.

A gradient that is not finite stays out of the state, and its node goes on with the last one. But a
loop must learn of it, and on all ranks in the same step: a `GradScaler` that lowered its scale on
one node alone would give that node less weight. So the messages pass on a step by which all nodes
will have heard of it, and in that step all results are NaN. A loop that has seen its own gradient
first, and has left the parameters alone, needs no such news.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from copy import deepcopy
from functools import partial
from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.gpu.route_choice import connect
from paropt_hpc.comm.intra_node import gather_in_node, nodes_of
from paropt_hpc.exchange import transient_state
from paropt_hpc.exchange.hierarchical.layout import Nodes, leaders_of
from paropt_hpc.exchange.hierarchical.node_sum import NodeSum
from paropt_hpc.exchange.reducer import Entries, exact_mean
from paropt_hpc.exchange.state_placement import on_gpu, stays_on_gpu, write
from paropt_hpc.gossip.checks.overflow import Finiteness
from paropt_hpc.gossip.hierarchical import ShardGraph
from paropt_hpc.gossip.native_step import as_vector, max_degree
from paropt_hpc.gossip.options import Options
from paropt_hpc.gossip.tracked import instability
from paropt_hpc.gossip.tracked.fallback import Fallback
from paropt_hpc.gossip.tracked.instability import PERIOD, Instability
from paropt_hpc.gossip.tracked.monitor import Monitor
from paropt_hpc.gossip.tracked.probe import Probe
from paropt_hpc.gossip.tracked.spikes import SpikeGuard
from paropt_hpc.gossip.tracked.tracker import Tracker, state_bytes
from paropt_hpc.gossip.tracked.usage import Usage
from paropt_hpc.gossip.tracked.weights import LATE_SHARE, Weights, weights_of
from paropt_hpc.kernels import device
from paropt_hpc.kernels.array_list import Vector, copy_vector, is_list, on_plain
from paropt_hpc.kernels.arrays import Array, copied, to_host
from paropt_hpc.kernels.gradient_tracking import Factors

KEY = transient_state.TRACKING  # of its part of a state
EXACT_STEPS = 4  # they give the first measurement equal parameters, and the offsets a start
_RAMP = 0.03  # by which the smoothing rises in a step; its inverse would enlarge Adam's first steps
_LEAK = 0.999  # lets the rounding errors of the offsets fade
_MIN_RATE, _SURGE = 0.02, 1.5  # of the quantizer's squares


class Event(NamedTuple):
    """The step from which a run has given something up, or 0."""

    step: int = 0
    trouble: Instability = Instability.NONE

    def __str__(self) -> str:
        return f"in step {self.step}, since {instability.REASONS[self.trouble]}"


class TrackedGossip:
    """Gossip between several nodes, in which a step calls `keep`, `track` and `settle` in turn.

    All these are collective, and so is the construction. A source and a target are vectors of
    `paropt_hpc.kernels.array_list`, or one and the same array on a GPU.

    The `options` are checked, and have the bits that are really sent. A vector consists of these
    `arrays`, which take `sizes` entries with their gaps. It has the dtype and memory of `near`.

    Attributes
    ----------
    topology : Topology
    fallback, end_of_overlap : Event
    pause : range
        The steps of the last fallback that has ended.
    is_bad : bool
        Whether this rank's gradient of the open step is not finite.
    unused : sequence of int
        The arrays for which this rank has no gradient. It holds for the next `track` alone.
    on_rare_step, on_new_form : callable or None
        Called in a step that sends more than the others, and when a fallback begins or ends.
    """

    on_rare_step: Callable[[], None] | None = None
    on_new_form: Callable[[], None] | None = None
    unused: Sequence[int] = ()
    fallback: Event
    _before: Array | None
    _saved_mean: dict[str, Any]

    def __init__(
        self,
        comm: Communicator,
        options: Options,
        near: Array,
        arrays: Sequence[Entries],
        sizes: Sequence[int],
    ) -> None:
        self._comm, self._options, graph = comm, options, options.topology
        self.topology = graph
        self._size, bits = sum(sizes), int(options.bits or 0)
        members = nodes_of(comm) if graph.size < comm.size else []
        self._nodes = Nodes(leaders_of(comm) if members else range(comm.size), comm.rank)
        self._node = NodeSum(comm, self._nodes)
        self._shares = self._nodes.shards_of(self._size)
        self._share = self._shares[self._nodes.local_rank]
        n = self._share.stop - self._share.start
        needed = state_bytes(n, bits, near.dtype.itemsize, max_degree(graph))
        there = near if device.gpu_of(near) is not None else None
        self._gpu = device.gpu_of(near) if stays_on_gpu(comm, there, needed, "gossip") else None
        self._near: Array = np.empty(1, near.dtype)
        if self._gpu is not None:
            self._near = device.DeviceArray(1, near.dtype, self._gpu)

        numbers = np.empty(len(Weights._fields))
        if comm.rank == 0:  # the nodes' libraries may differ
            numbers[:] = weights_of(graph, bits, [len(one) for one in members])
        comm.broadcast(numbers)
        self._weights = Weights(*numbers.tolist())
        self._starts = starts = list(accumulate(sizes, initial=0))
        self._usage = Usage(len(arrays))
        ranges = [range(at, at + one.size) for at, one in zip(starts, arrays, strict=False)]
        self._monitor = Monitor(self._node, ranges, self._weights.gap, options.overlap)
        self._probe = Probe(ranges, [one.dtype for one in arrays], self._nodes, comm.rank)
        self._finiteness, self._spikes = Finiteness(), SpikeGuard()
        own: Any = ShardGraph(graph, members, pairwise=True) if members else graph
        self._new_tracker = partial(Tracker, comm, own, self._near, n, bits) if n else None
        self._new_fallback = partial(
            Fallback, comm, bool(options.hierarchical), bits, arrays, sizes, self._near
        )
        self._tracker: Tracker | None = None  # None without a shard, and after a fallback
        self._mean: Fallback | None = None
        self.load_state_dict({})

    def keep(self, params: Vector) -> None:
        """Note the parameters at which the next gradient has been computed."""
        if self.fallback.trouble is Instability.FAST and self._monitor.has_slowed(self._steps):
            self._resume()
        if self._steps == EXACT_STEPS and self._probe.is_open:
            _call(self.on_rare_step)
            if self._probe.finds_own_weights(self._monitor.total):
                self._fall_back(Instability.OWN_WEIGHTS)
        if self.fallback.step:
            return
        with self._readable(params) as params:
            if not self._steps:
                self._begin(params)
            if self._probe.is_open:
                self._probe.note_params(params)
            self._monitor.note_params(params, self._steps + 1)
            if self._tracker:
                self._tracker.keep(params, self._share)

    def _begin(self, params: Vector) -> None:
        """Start from the mean of the first parameters."""
        mean = self._comm.allreduce(self._copy_of(params), "mean")
        self._monitor.begin(mean)
        if self._tracker:
            self._tracker.begin(mean[self._share])
        is_whole = self._nodes.local_size == 1
        own = self._tracker.kept if self._tracker and is_whole else self._copy_of(params)
        self._probe.begin(to_host(mean), own)

    def track(self, source: Vector, target: Vector) -> None:
        """Write an estimate of the mean gradient."""
        self._usage.note(self.unused)
        self.unused, self._has_cleared = (), False
        with self._placed(source, target) as (source, target):
            excess = self._guarded(source) if self._may_defer else self._excess_of(source)
            self.is_bad, self._before = excess is None, None
            if self._steps < EXACT_STEPS:
                self._start(source, target, excess or 0)
            else:
                if excess:
                    self._spikes.count(self._steps + 1)
                    source = _halved(source, excess, target)
                if not self.fallback.step and self._admits(source):
                    self._gossip(source, target)
                else:
                    self._all_reduce(source, target)
            self._calls_for_skip = False

    def remember(self, params: Vector) -> None:
        """Note the parameters after a gradient that `is_bad`, to see if the loop skips; local."""
        self._before = _on_host(params).copy()

    def settle(self, source: Vector, target: Vector) -> None:
        """Write the parameters for the next step, given those after the optimizer's."""
        if self.is_bad:
            before, self._before, self.is_bad = self._before, None, False
            has_skipped = before is not None and np.array_equal(before, _on_host(source), True)
            self._calls_for_skip = not has_skipped
        with self._placed(source, target) as (source, target):
            if self._probe.is_open:
                self._add_probe(source)
            if self.fallback.step:
                self._rejoin(source, target)
            elif self._nodes.local_size == 1:
                on_plain(self._settle_shard, source, target)
            else:
                with self._node:
                    own = self._mean_of_node(source, target)
                    self._settle_shard(own)
                    self._node.gather(target, self._shares, own)

    def wait(self) -> None:
        """Complete the open messages; local."""
        if self._tracker:
            self._tracker.wait()

    def _resume(self) -> None:
        """End a fallback, and begin again with the first step."""
        pause = {"start": self.fallback.step, "stop": self._total_steps + 1}
        self.load_state_dict(self._common_state() | {"steps": 0, "pause": pause})
        _call(self.on_new_form)

    @property
    def _total_steps(self) -> int:
        return self._steps + max(0, self.pause.stop - 1)

    @property
    def _may_defer(self) -> bool:
        """Whether a GPU can take the next step before the host knows its gradient."""
        is_ordinary = self._steps >= EXACT_STEPS and not self._monitor.is_due(self._steps + 1)
        return self._gpu is not None and is_ordinary

    def _guarded(self, gradient: Vector) -> int:
        """Let the GPU do what follows from `_excess_of`, and tell the host at its wait."""
        peak = self._spikes.begin_guard(gradient, is_tracked=not self.fallback.step)
        step = self._steps + 1

        def note() -> None:
            self.is_bad = (excess := self._excess_of(peak)) is None
            if excess:
                self._spikes.count(step)

        device.finish(gradient, note)
        return 0

    @property
    def room_for_params(self) -> Array | None:
        """A vector on the GPU that spares `keep` its copy, if the parameters are there."""
        is_whole = self._gpu is not None and self._nodes.local_size == 1
        return self._tracker.kept if self._tracker and is_whole else None

    def _excess_of(self, gradient: Vector) -> int | None:
        """Return how often a spike must be halved, or None for a gradient that is not finite."""
        if self.fallback.step:
            return 0 if self._finiteness.holds_for(gradient) else None
        return self._spikes.excess(gradient)

    def _admits(self, gradient: Vector) -> bool:
        """Measure if that is due, and return whether this step may still gossip."""
        step = self._steps + 1
        self._monitor.note_gradient(None if self.is_bad else gradient, step)
        if not self._monitor.is_due(step):
            return True
        _call(self.on_rare_step)
        self._spikes.lower(gradient)
        flags = np.r_[self._spikes.is_frequent, self._usage.flags()]
        (trouble, with_overlap), anywhere = self._monitor.measure(
            step, flags, instability.FOR_GOSSIP, instability.FOR_OVERLAP
        )
        self._clear(self._usage.retire(anywhere[1:]))
        if self._overlaps_in(step) and trouble in (Instability.OVERSHOOT, Instability.APART):
            # Late messages cause both, so ending the overlap may suffice.
            trouble = Instability.NONE
        trouble = Instability.SPIKES if anywhere[0] else trouble
        is_unequal = with_overlap is Instability.PULL  # the first steps can show that best
        if trouble:
            self._fall_back(trouble)
        elif with_overlap and self._overlaps_in(PERIOD + 1 if is_unequal else step + 1):
            self.end_of_overlap = Event(self._total_steps + 1, with_overlap)
        return not trouble

    def _clear(self, arrays: Sequence[int]) -> None:
        self._has_cleared = bool(arrays)
        first, end = self._share.start, self._share.stop
        for i in arrays:
            start, stop = max(first, self._starts[i]), min(end, self._starts[i + 1])
            if self._tracker and start < stop:
                self._tracker.clear(slice(start - first, stop - first))

    def _fall_back(self, trouble: Instability) -> None:
        self.wait()
        self._calls_for_skip |= bool(self._tracker and self._tracker.due)
        self.fallback, self._tracker = Event(self._total_steps + 1, trouble), None
        self._probe.load_state_dict({})
        _call(self.on_new_form)

    def _add_probe(self, params: Vector) -> None:
        places, values = self._probe.additions(params, self._steps)
        if self._tracker:
            is_own = (places >= self._share.start) & (places < self._share.stop)
            self._tracker.add_to_mixing(places[is_own] - self._share.start, values[is_own])

    def _overlaps_in(self, step: int) -> bool:
        """Return False for the first steps, whose offsets are far from their values."""
        return self._options.overlap and step > PERIOD and not self.end_of_overlap.step

    def _start(self, source: Vector, target: Vector, excess: int) -> None:
        """Write the exact mean, while the offsets learn from the gradient without its `excess`."""
        _call(self.on_rare_step)
        if (mean := self._exact_mean(source)) is None:
            _fill_with_nan(target)
            return
        if not self._steps:
            self._probe.choose(to_host(mean))
            levels = self._comm.gather_scalars(self._spikes.level)
            excess = excess or self._spikes.first_excess(levels.tolist())
        if self._admits(source):
            self._gossip(_halved(source, excess, target) if excess else source, target)
        else:
            self._steps += 1
        # The smoothing would carry a spike of the last exact mean into the next steps.
        spikes = np.array([excess], np.float32)
        has_spike = self._steps == EXACT_STEPS and self._comm.allreduce(spikes)[0]
        if self._tracker and not has_spike:
            self._tracker.overrule(mean[self._share])
        _copy(mean, target)

    def _exact_mean(self, gradient: Vector) -> Array | None:
        """Return that of the finite gradients, or None if all ranks must skip the step."""
        mean = self._copy_of(gradient)
        if self._calls_for_skip:
            _fill_with_nan(mean)
        if self._finiteness.holds_for(self._comm.allreduce(mean, "mean")):
            return mean
        bad, calling = self._comm.allreduce(self._flags())
        if bad == self._comm.size or calling:
            self.is_bad = False  # that is dealt with
            return None
        mean = self._copy_of(gradient)
        if self.is_bad:
            write(None, mean)
        return self._comm.allreduce(mean, "mean")

    def _gossip(self, source: Vector, target: Vector) -> None:
        self._steps += 1
        if (ranks := self._nodes.local_size) == 1:
            self._track_shard(source, target, self.is_bad, self._calls_for_skip)
            return
        flags = np.tile(self._flags(), ranks)
        with self._node:
            gather_in_node(self._comm, flags, [slice(2 * i, 2 * i + 2) for i in range(ranks)])
            own = self._mean_of_node(source, target)
            with self._node.outlasting(stages=1):
                self._track_shard(own, own, bool(flags[::2].any()), bool(flags[1::2].any()))
            self._node.gather(target, self._shares, own)

    def _track_shard(self, own: Vector, result: Vector, is_bad: bool, calls_for_skip: bool) -> None:
        if (tracker := self._tracker) is None:
            return
        # The messages of the last step would bring back what has been cleared.
        step, is_late = self._steps, self._overlaps_in(self._steps) and not self._has_cleared
        if calls_for_skip and not tracker.due:
            tracker.due = step + int(self._weights.diameter) - (not self._options.overlap)
        exchange = tracker.overlap if is_late else tracker.exchange
        exchange(step, self._factors(step, is_late), None if is_bad else own, result)
        if tracker.due == step:
            tracker.due = 0
            _fill_with_nan(result)

    def _factors(self, step: int, is_late: bool) -> Factors:
        gain, pull, smoothing, late_smoothing, _, _ = self._weights
        if is_late:
            gain, smoothing = LATE_SHARE * gain, late_smoothing
        smoothing = min(smoothing, _RAMP * (step - 1)) if step > EXACT_STEPS else 0
        inverse, rate = smoothing / (1 - smoothing), max(_MIN_RATE, 1 / step)
        return Factors(gain, pull, self._options.momentum, _LEAK, smoothing, inverse, rate, _SURGE)

    def _settle_shard(self, own: Vector) -> None:
        if self._tracker:
            self._tracker.settle(own)

    def _all_reduce(self, source: Vector, target: Vector) -> None:
        if self._mean is None:
            self._mean, self._saved_mean = self._new_fallback(self._saved_mean), {}
        self._steps += 1
        if self.fallback.trouble is Instability.FAST:
            self._monitor.note_gradient(None if self.is_bad else source, self._steps)
        if self._calls_for_skip:  # the mean passes that on, which spares the ranks a vote
            _fill_with_nan(source := target)
        elif self.is_bad:
            _copy(np.zeros(self._size, self._near.dtype), source := target)
        self._mean.average(source, target)

    def _rejoin(self, source: Vector, target: Vector) -> None:
        """Average the parameters now and then: the optimizers' states still differ a little."""
        since = self._total_steps - self.fallback.step + 1
        if since.bit_count() == 1 or not since % PERIOD:
            exact_mean(self._comm, source, target)
        else:
            copy_vector(source, target)

    def _flags(self) -> Array:
        return np.array([self.is_bad, self._calls_for_skip], np.float32)

    def _mean_of_node(self, source: Vector, target: Vector) -> Array:
        ranks = self._nodes.local_size
        return self._node.reduce(source, self._shares, ranks, in_place=source is target)

    def _copy_of(self, vector: Vector) -> Array:
        return _on_host(vector) if is_list(vector) else copied(vector)

    def _readable(self, vector: Vector) -> AbstractContextManager[Vector]:
        """Return a context with the vector where the state is. It may be read-only."""
        if self._gpu is not None:
            return on_gpu(vector if device.is_device(vector) else vector.copy(), self._gpu)
        if _is_usable(vector):
            return nullcontext(vector)
        return nullcontext(np.require(to_host(vector), requirements=("C", "A")))

    def _placed(
        self, source: Vector, target: Vector
    ) -> AbstractContextManager[tuple[Vector, Vector]]:
        """Return a context with both where the state is, which writes a copy back."""
        if self._gpu is not None:
            return self._step_on(self._gpu, target)
        if source is not target or _is_usable(target):
            return nullcontext((source, target))
        return _twice(as_vector(target))

    @contextmanager
    def _step_on(self, gpu: int, target: Vector) -> Iterator[tuple[Vector, Vector]]:
        with on_gpu(target, gpu) as vector:
            route = connect(self._comm.transport, vector)
            with route.step("neighbor_exchange", vector, is_agreed=False):
                yield vector, vector

    def state_dict(self) -> dict[str, Any]:
        """Return numbers and vectors of NumPy, which may be the live ones; local."""
        state = self._common_state() | {"monitor": self._monitor.state_dict()}
        state["pause"] = {"start": self.pause.start, "stop": self.pause.stop}
        for name, event in ("fallback", self.fallback), ("end of overlap", self.end_of_overlap):
            state[name] = {"step": event.step, "trouble": int(event.trouble)}
        if self.fallback.step:
            return state | {"mean": self._mean.state_dict() if self._mean else self._saved_mean}
        state |= {"probe": self._probe.state_dict(), "spikes": self._spikes.state_dict()}
        state["usage"] = self._usage.state_dict()
        return state | ({"tracker": self._tracker.state_dict()} if self._tracker else {})

    def _common_state(self) -> dict[str, Any]:
        flags = {"is bad": self.is_bad, "calls for skip": self._calls_for_skip}
        return {"layout": self._nodes.checksum, "steps": self._steps} | flags

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a state; local, but all ranks must load one. On other nodes it begins anew."""
        if state.get("layout") != self._nodes.checksum:
            state = {}
        self.wait()
        self._steps = int(state.get("steps", 0))  # since the last pause
        self.pause = range(*(int(state.get("pause", {}).get(end, 0)) for end in ("start", "stop")))
        self.is_bad = bool(state.get("is bad"))
        self._calls_for_skip = bool(state.get("calls for skip"))
        self._before = None
        self.fallback, self.end_of_overlap = (
            Event(int(one["step"]), Instability(one["trouble"])) if one else Event()
            for one in map(state.get, ("fallback", "end of overlap"))
        )
        self._mean, self._saved_mean = None, deepcopy(state.get("mean", {}))
        self._monitor.load_state_dict(state.get("monitor", {}))
        self._probe.load_state_dict(state.get("probe", {}))
        self._spikes.load_state_dict(state.get("spikes", {}))
        self._usage.load_state_dict(state.get("usage", {}))
        if self.fallback.step or self._new_tracker is None:
            self._tracker = None
        else:
            self._tracker = self._tracker or self._new_tracker()
            self._tracker.load_state_dict(state.get("tracker", {}))


@contextmanager
def _twice(context: AbstractContextManager[Vector]) -> Iterator[tuple[Vector, Vector]]:
    with context as vector:
        yield vector, vector


def _call(callback: Callable[[], None] | None) -> None:
    if callback is not None:
        callback()


def _is_usable(vector: Vector) -> bool:
    """Return whether the kernels of the host can read and write it where it is."""
    return vector.flags.carray if type(vector) is np.ndarray else is_list(vector)


def _on_host(vector: Vector) -> Array:
    """Return a vector of NumPy, which for a list is a new one."""
    if is_list(vector):
        return copy_vector(vector, np.empty(vector.size, vector.dtype))
    return to_host(vector)


def _copy(source: Array, target: Vector) -> None:
    (write if device.is_device(target) else copy_vector)(source, target)


def _halved(source: Vector, times: int, target: Vector) -> Vector:
    """Return the target with the halved values. Spikes are rare, so they may cross the host."""
    _copy(np.ldexp(_on_host(source), -times), target)
    return target


def _fill_with_nan(target: Vector) -> None:
    _copy(np.full(target.size, math.nan, target.dtype), target)
