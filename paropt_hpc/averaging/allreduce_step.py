"""The steps of an `Averager` that takes the mean over all ranks: exact, compressed or by `rtol`."""

import math
from functools import partial
from itertools import accumulate, pairwise
from typing import Any

import numpy as np

from paropt_hpc._util.pickle_hooks import renamed_attributes
from paropt_hpc.averaging import unpadded_state, wrappers
from paropt_hpc.averaging.arrays import short_arrays
from paropt_hpc.averaging.arrays.packing import Packing
from paropt_hpc.averaging.arrays.specs import (
    ArraySpecs,
    aligned,
    entries_of,
    real_shapes,
    vector_dtype,
)
from paropt_hpc.averaging.checks.compression import CompressionMonitor, check_widths
from paropt_hpc.averaging.checks.unused_options import SAVES_NOTHING, note_idle
from paropt_hpc.averaging.wrappers import WithChecks
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.allreduce import rounded_entries
from paropt_hpc.compress.whole import why_whole
from paropt_hpc.exchange import reducer
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.backend import native_module
from paropt_hpc.kernels.nonfinite import ResultCheck

MAX_SHARE = 0.9  # of the dense bytes that compression may send; headers and uneven ranges add more

_CHEAP_COPY = 1 << 16  # entries, which take about as long to copy as a message between nodes
_SHORT_ARRAY = 8192  # entries, which take about as long to copy as their array to describe

_NO_MODULE = "rtol needs the native module"


@renamed_attributes(watch="monitor")
class CompressionChecks:
    """Checks the arrays whenever an `Averager` starts; local.

    Attributes
    ----------
    monitor : CompressionMonitor or None
        On rank 0, once the steps are compressed.
    sends_full_width : bool
        Whether the bytes of a mean without a compressor depend on its dtype; not with a tolerance.
    """

    sends_full_width = True

    def __init__(self, comm: Communicator) -> None:
        self.monitor: CompressionMonitor | None = None
        self._comm = comm
        self._has_warned = False

    def of_exact(self, packing: Packing) -> None:
        """Check arrays whose mean is exact."""
        if self.sends_full_width:
            self._has_warned = self._has_warned or check_widths(self._comm, packing)

    def around(
        self, guarded: reducer.Reducer, mean: reducer.Reducer, packing: Packing
    ) -> reducer.Reducer:
        """Return the `guarded` steps of a mean that compresses, with a monitor if it needs one."""
        if self._comm.rank != 0 or mean.suits_deterministic_loops:
            return guarded
        self.monitor = self.monitor or CompressionMonitor(self._comm, mean.bits)
        return WithChecks(guarded, self.monitor, packing)


class AllreduceStep:
    """The mean over all ranks in every step, by a reducer that has not started yet.

    `options` describes the arguments, for comparisons with other ranks and with a saved state.

    Attributes
    ----------
    step : callable
        Writes the mean of a source to a target; collective.
    mean : Reducer
        Without its guards.
    why_exact : str
        After `start`, the reason why the steps are exact means, or empty.
    is_repeatable : bool
        Whether a step may be taken twice: it has no state, and a copy on the host is cheap.
    passed : tuple of str
        The names of the arguments that the user has passed.
    """

    gossips = tracks = False
    is_among_neighbors = False
    why_exact = ""
    is_repeatable = False
    passed: tuple[str, ...] = ()
    bad_steps: wrappers.WithoutNonfinite | None = None
    _bare_shapes: reducer.Shapes | None = None

    def __init__(self, mean: reducer.Reducer, options: str) -> None:
        self.options = options
        self.saved_options = options
        self.mean = mean
        self.checks = CompressionChecks(mean.comm)
        self._guarded = wrappers.WithStepCount(self.mean)
        self.step: reducer.Step = self._guarded.average_into

    def __setstate__(self, state: dict[str, Any]) -> None:
        if "part" in state:
            from paropt_hpc._stored import averager_pickles

            state = averager_pickles.by_exchange(state)
        vars(self).update(state)

    @property
    def is_bare(self) -> bool:
        """Whether the options name no method."""
        return "method=" not in self.saved_options

    def start(self, packing: Packing, arrays: Any, specs: ArraySpecs) -> None:
        """Allocate the state and the vector of `packing`; collective."""
        mean = self.mean
        comm = mean.comm
        padded = self.laid_out(specs)
        is_futile = self.saves_nothing(specs, packing.dtype.itemsize)
        sizes = [one.entries for one in padded.values()]
        needs_gaps = padded != specs and not is_futile and not packing.pad_to(sizes)
        mean.arrays = [
            reducer.Entries(one.entries, dtype)
            for one, (_, dtype) in zip(specs.values(), packing.specs, strict=True)
        ]
        mean.start(real_shapes(padded), packing.dtype, packing.xp)
        self.why_exact = mean.why_exact or (SAVES_NOTHING if is_futile else "")
        # Longer arrays would end the other reasons.
        lasting = reducer.ONE_NODE if mean.is_one_node else ""
        options = [one for one in ("density", "bits") if one in self.passed]
        note_idle(comm, options, lasting if packing.may_grow else self.why_exact)
        if not self.why_exact and (short := short_arrays.short_ones(specs)):
            packing.set_aside(arrays, list(short))
        packing.offer_padding(None if self.why_exact else mean.spread)
        exact = reducer.ExactReducer(comm, packing.planned_mean())
        self._exact = wrappers.WithShortArrays(exact, packing.short) if packing.short else exact

        is_whole = not mean.compresses or bool(why_whole(packing.size, comm.size))
        self.is_repeatable = is_whole and _is_cheap_to_copy(packing, comm.shape.nodes)
        guarded: reducer.Reducer = mean
        if packing.short:
            starts = [0, *accumulate(sizes)]
            places = [starts[i] + k for i, size in short.items() for k in range(size)]
            guarded = wrappers.WithShortArrays(mean, packing.short, places)
        self.bad_steps = None if is_whole else self._without_bad_steps(guarded, packing, sizes)
        guarded = self.bad_steps or guarded
        if needs_gaps:
            guarded = wrappers.WithPadding(guarded, specs, padded, packing.dtype)
        if self.why_exact:
            self.checks.of_exact(packing)
            guarded = wrappers.WithExactSteps(guarded, exact.average_into, delivers=not is_futile)
        else:
            guarded = self.checks.around(guarded, mean, packing)
        self._guarded.restart(guarded)
        self._bare_shapes = real_shapes(specs) if self.is_bare else None

    def dtype_for(self, specs: ArraySpecs) -> np.dtype[Any]:
        """Return that of the vector, which short arrays need not widen if they travel apart."""
        is_exact = self.mean.is_one_node or why_whole(entries_of(specs), self.mean.comm.size)
        # A float64 loss beside float32 gradients would double the memory of the copies.
        if is_exact or not self.mean.suits_deterministic_loops:
            return vector_dtype(specs.values())
        short = short_arrays.short_ones(specs)
        narrow = vector_dtype(one for i, one in enumerate(specs.values()) if i not in short)
        is_futile = self.saves_nothing(specs, narrow.itemsize) or len(short) == len(specs)
        return vector_dtype(specs.values()) if is_futile else narrow

    def laid_out(self, specs: ArraySpecs) -> ArraySpecs:
        """Return the arrays as they lie in the vector of the mean."""
        is_whole = why_whole(entries_of(specs), ranks=2)  # one may inherit the residual of more
        return specs if is_whole else aligned(specs, self.mean.block)

    def shapes_of(self, specs: ArraySpecs) -> reducer.Shapes:
        """Return the same as the mean takes them."""
        return real_shapes(self.laid_out(specs))

    def saves_nothing(self, specs: ArraySpecs, itemsize: int) -> bool:
        """Return whether gaps, scales and short arrays take about the dense bytes; local.

        It goes by sizes alone, so that no other number of ranks leaves a residual for such arrays.
        """
        return self.compresses and self.max_bytes(specs) > MAX_SHARE * entries_of(specs) * itemsize

    def max_bytes(self, specs: ArraySpecs) -> int:
        """Return the most that a compressed step sends, with the short arrays; local."""
        exact = sum(short_arrays.short_ones(specs).values()) * short_arrays.DTYPE.itemsize
        return int(self.mean.max_bytes(self.shapes_of(specs)) + exact)

    def _without_bad_steps(
        self, inner: reducer.Reducer, packing: Packing, sizes: list[int]
    ) -> wrappers.WithoutNonfinite:
        mean, dtypes = self.mean, [dtype for _, dtype in packing.specs]

        def check_of(sizes: list[int]) -> ResultCheck:
            arrays = zip(sizes, dtypes, strict=True)
            return ResultCheck(arrays, packing.dtype, packing.xp, mean.stride, mean.peak_finder())

        beside = packing.short and packing.short.vector
        guard = wrappers.WithoutNonfinite(inner, check_of(sizes), beside)
        if (spread := mean.spread) is not None:
            ends = spread.moved(np.cumsum(sizes))  # each gap counts as a part of its array
            guard.allow_padding(spread, check_of(np.diff(ends, prepend=0).tolist()))
        return guard

    def stop(self) -> None:
        """Prepare another `start`, which clears all the state of a mean."""

    def finish(self, source: Array, target: Array) -> None:
        """Average exactly."""
        self.compare_steps()
        self._exact.average_into(source, target)

    def compare_steps(self) -> None:
        """Raise unless all ranks have taken equally many steps; collective."""
        self._guarded.compare()

    def state_dict(self) -> reducer.State:
        """Return the state of the mean and its guards, without copies."""
        state = self._guarded.state_dict()
        return (
            unpadded_state.cut(state, self.mean, self._bare_shapes) if self._bare_shapes else state
        )

    def load_state_dict(self, state: reducer.State) -> None:
        """Restore a state, after `start`."""
        self._guarded.load_state_dict(state if self.bad_steps else wrappers.without_counters(state))

    def has_state(self, specs: ArraySpecs, ranks: int) -> bool:
        """Return whether these arrays have a state; without `specs`, whether any could."""
        return self.mean.has_state(entries_of(specs) if specs else None, ranks)

    def widened(self, state: reducer.State, old: reducer.Shapes, new: ArraySpecs) -> reducer.State:
        """Return a state for the `new` arrays with the residual of the `old` ones; collective."""
        return wrappers.counters_in(state) | self.mean.widened(state, old, self.shapes_of(new))

    def counters(self, state: reducer.State) -> reducer.State:
        """Return what any rank's state has in common with the others; it has no arrays."""
        return wrappers.counters_in(state) | self.mean.counters(state)

    def resharded(
        self, counters: reducer.State, shapes: reducer.Shapes, job: reducer.SavedJob
    ) -> reducer.State:
        """Return this rank's state of the mean, after other ranks have saved theirs; collective."""
        return self.mean.resharded(wrappers.without_counters(counters), shapes, job)

    @property
    def sending(self) -> reducer.Sending:
        """The present encoding of the steps, and its reason; after `start`."""
        return reducer.Sending("dense", self.why_exact) if self.why_exact else self.mean.sending

    @property
    def wants_padding(self) -> bool:
        """Whether the next step would copy a vector without the gaps that `start` has offered."""
        return self.mean.wants_padding

    @property
    def compresses(self) -> bool:
        """Whether the options name a compressor."""
        return self.mean.compresses

    @property
    def follows_layouts(self) -> bool:
        """Whether the vector may hold the axes of an array in another order than C's.

        Low-rank compression goes by an array's rows.
        """
        return self.mean.bits is None or self.mean.bits >= 2

    @property
    def needs_state(self) -> bool:
        """Whether a lost state is an error."""
        return self.mean.needs_state

    @property
    def has_residual(self) -> bool:
        """Whether a part of a gradient may arrive in later steps; after `start`."""
        return self.mean.has_residual and not self.why_exact

    @property
    def warm_up(self) -> int:
        """The first steps, which send more than later ones; after `start`."""
        return 0 if self.why_exact else self.mean.warm_up


def _is_cheap_to_copy(packing: Packing, nodes: int) -> bool:
    cheap = max(_CHEAP_COPY, _SHORT_ARRAY * len(packing.specs) * (nodes > 1))
    return 0 < packing.size < cheap and packing.is_on_host


class WithinTolerance(AllreduceStep):
    """The exact mean with these `options`, but its steps may round."""

    def __init__(self, comm: Communicator, options: str, rtol: float) -> None:
        super().__init__(reducer.ExactReducer(comm), options)
        self.options = f"rtol={rtol!r}"  # the ranks compare these, while states have the others
        self._rtol = rtol

    def start(self, packing: Packing, arrays: Any, specs: ArraySpecs) -> None:
        """See `AllreduceStep`."""
        from paropt_hpc.comm.mean_with_tolerance import mean_on_host, mean_through_host

        comm = self.mean.comm
        reason = why_exact(comm, packing, self._rtol)
        self.checks.sends_full_width = bool(reason)
        super().start(packing, arrays, specs)
        self.why_exact = reason
        if reason == _NO_MODULE:
            rounded_entries.warn_of_missing_module(comm.transport)
        if reason:
            return
        runs = rounded_entries.runs_of(_places(packing), packing.dtype.itemsize)
        rounding = rounded_entries.rounding_of(comm.transport, self._rtol, runs)
        assert rounding is not None
        step = mean_on_host if packing.is_on_host else mean_through_host
        self._guarded.restart(reducer.ExactReducer(comm, partial(step, comm, rounding)))

    @property
    def sending(self) -> reducer.Sending:
        """See `AllreduceStep`."""
        return super().sending if self.why_exact else reducer.Sending("rounded")


def why_exact(comm: Communicator, packing: Packing, rtol: float) -> str:
    """Return why a tolerance would not round these arrays; empty if it would. Local."""
    if not packing.crosses_host:
        return "NCCL and a CUDA-aware MPI add exactly"
    if all(dtype.itemsize == 2 for _, dtype in packing.specs):
        return "floats of 16 bits are not rounded"
    itemsize = packing.dtype.itemsize
    sizes = (end - begin for begin, end in _places(packing))
    count = sum(size for size in sizes if size * itemsize > rounded_entries.SHORT_TAIL)
    if reason := rounded_entries.why_exact(count, packing.dtype, comm.shape.nodes, rtol):
        return reason
    return "" if comm.transport.lane and native_module() else _NO_MODULE


def _places(packing: Packing) -> list[tuple[int, int]]:
    """Return begin and end in the vector of each array whose dtype may be rounded."""
    ends = accumulate((math.prod(shape) for shape, _ in packing.specs), initial=0)
    arrays = zip(pairwise(ends), packing.specs, strict=True)
    return [
        (begin, end) for (begin, end), (_, dtype) in arrays if begin < end and dtype.itemsize > 2
    ]
