"""The mean that sends deltas while the arrays have little noise, and else the arrays.

A saved state has only a rank's own reference vectors, so the first step after loading it sends
these uncompressed. On other ranks or nodes, or after an array has appeared in place of ``None``,
the reference vectors start anew: one step sends them uncompressed, and delivers the old errors.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import asdict
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from paropt_hpc._util.pickle_hooks import renamed_attributes
from paropt_hpc.comm import Communicator
from paropt_hpc.compress.arithmetic import scale
from paropt_hpc.exchange import reducer
from paropt_hpc.exchange.delta import buffers, correlation, references
from paropt_hpc.exchange.delta.exact_arrays import NOTHING, ExactArrays, ExactArraysStep, exact_part
from paropt_hpc.exchange.delta.references import ReferenceVectors, Weights
from paropt_hpc.exchange.delta.reload_detection import Groups, ReloadDetector
from paropt_hpc.exchange.delta.residual import (
    Piece,
    add_piece,
    residual_in,
    residual_state,
    vector_of,
    widened_pieces,
    with_errors,
)
from paropt_hpc.exchange.delta.thresholds import Thresholds
from paropt_hpc.exchange.hierarchical.layout import leaders_of
from paropt_hpc.exchange.hierarchical.node_sum import NodeSum, on_host
from paropt_hpc.exchange.quantized.reducer import QuantizedReducer
from paropt_hpc.exchange.quantized.shard import QuantizedShard
from paropt_hpc.exchange.reducer import Sending, Shapes, State, entries_in, exact_mean
from paropt_hpc.exchange.state_placement import on_any_rank
from paropt_hpc.exchange.transient_state import CHANGES, NOISE, REFERENCES, RESIDUAL
from paropt_hpc.kernels.array_list import Vector, copy_vector, is_list
from paropt_hpc.kernels.arrays import Array, Scratch, blocks, like, namespace, to_host
from paropt_hpc.kernels.memory import memory_of
from paropt_hpc.kernels.reference.delta import BITS, half_of, narrow


class _OpenStep(NamedTuple):
    has_new_references: bool = False
    is_bad: bool = False
    taints: bool = False  # the reference vectors recover from a mask by themselves


_ORDINARY_STEP = _OpenStep()


@renamed_attributes(
    _copies="_references",
    _had_copies="_had_references",
    _owed="_residual",
    watch="monitor",
    _sparing="_exact_step",
)
class DeltaReducer(QuantizedReducer):
    """Keeps reference vectors if they fit, unless its `monitor` has found the arrays to be noise.

    Without reference vectors, a step is that of `QuantizedReducer`, apart from its `ExactArrays`. A
    step with them, or one that delivers the residual, is *open* until the next one begins. Only
    then does it change the state, so that `forget_last_step` can undo it. If parameters jump, that
    step gets their exact mean, and the next one begins as the first did.

    Attributes
    ----------
    monitor : CorrelationMonitor
        After `start`. Each step feeds it.
    """

    monitor: correlation.CorrelationMonitor
    suits_deterministic_loops = True
    _share: QuantizedShard
    _jumps: ReloadDetector | None = None  # after `start`, if there can be reference vectors
    _kept: Array = None  # this rank's shard of the last source, if that may have jumped

    def __init__(self, comm: Communicator, hierarchical: bool | None, rule: Thresholds) -> None:
        super().__init__(comm, BITS, hierarchical, aligns=True)
        self.rule = rule
        self._why_no_room = ""
        self._reset()

    def _reset(self) -> None:
        self._references: ReferenceVectors | None = None
        self._saved: State | None = None  # loaded reference vectors, which the next step allocates
        self._has_moved = False  # whether the next step is the first on these nodes and arrays
        self._had_references: bool | None = None  # in the last step
        self._exact = NOTHING  # likewise
        self._weights = Weights()
        self._residual: list[Piece] | None = None  # by earlier reference vectors
        self._open: _OpenStep | None = None
        self._kept = None
        self._is_tainted = False  # whether a step worse than a mask has reached the state

    def start(self, shapes: Shapes, dtype: np.dtype[Any], xp: Any) -> None:
        """See `Reducer`. The first step allocates the reference vectors."""
        self._reset()
        super().start(shapes, dtype, xp)
        self._shapes = shapes
        self._dtype = dtype
        self._near = xp.empty(1, np.uint8)  # a module would keep this object from being copied
        self.monitor = correlation.CorrelationMonitor(self.comm, self.rule, shapes)
        self._exact_step = ExactArraysStep(self.comm, shapes, self.arrays, self._near)
        if not self.why_exact:
            self._why_no_room = buffers.why_too_long(self.rule, self.nodes, entries_in(shapes))
        self._jumps = None
        if not (self.why_exact or self._why_no_room):
            sizes = [math.prod(shape) for shape in shapes.values()]
            arrays = self.arrays or [reducer.Entries(size, dtype) for size in sizes]
            groups = Groups(arrays, sizes, dtype, xp)
            self._jumps = ReloadDetector(groups, is_alone=self._node is None)

    def average_into(self, source: Vector, target: Vector) -> None:
        """See `Reducer`."""
        if self._open is not None or self._saved is not None:
            self._commit()
        if self.why_exact:
            self._deliver(source, target)
            return
        monitor = self.monitor
        weights = self._weights
        may_have_references = self._may_have_references  # a new verdict on them holds a step later
        weight = 1.0 if self.weight is None else self.weight
        if weight != weights.last:
            weights.note(weight)
        monitor.lacks_room = bool(self._why_no_room)
        if may_have_references and not monitor.steps:
            weights.are_shared = monitor.preview(source, self.weight is not None)
        changed_weights = monitor.observe(source, weights.has_changed, weight)
        exact = self._choose_encoding(may_have_references=may_have_references)
        if changed_weights is not None:
            weights.are_shared = bool(changed_weights)
        if exact is NOTHING:
            self._compress(source, target)
            return
        if exact.is_whole:
            self._deliver(source, target)
        else:
            self._exact_step.average_into(exact, self._compress, source, target)
        self._peak = math.inf

    def _compress(self, source: Vector, target: Vector) -> None:
        if self._references is not None:
            self._step_with_references(self._references, source, target)
        elif self._residual is not None:
            self._open = _OpenStep()
            self._peak = self._in_python(self._deliver_shard, source, target)
        else:
            super().average_into(source, target)

    @property
    def _may_have_references(self) -> bool:
        return not (self.monitor.is_noise or self._why_no_room)

    def exact_part(self, *, has_references: bool) -> ExactArrays:
        """Return what a step would not compress, by the last verdict."""
        return exact_part(
            self.monitor,
            has_references=has_references,
            in_float64=self._dtype == np.float64,
            why_no_room=self._why_no_room,
        )

    def _choose_encoding(self, *, may_have_references: bool) -> ExactArrays:
        """Allocate or free the references for this step, and return its exact part; collective."""
        exact = self.exact_part(has_references=may_have_references)
        wants_references = may_have_references and not exact.is_whole
        if wants_references is not self._had_references:
            self._begin_encoding(wants_references=wants_references)
            if wants_references and self._references is None:  # a GPU is full
                exact = self.exact_part(has_references=False)
        elif exact != self._exact and self.on_new_form is not None:
            self.on_new_form()
        self._exact = exact
        return exact

    def _begin_encoding(self, *, wants_references: bool) -> None:
        """Allocate new reference vectors, or free them; collective."""
        if self.on_new_form is not None:
            self.on_new_form()
        self._free()
        follows_jump = self._jumps is not None and self._jumps.has_jumped  # so they have fitted
        if wants_references and (room := self._allocate(leaves_reserve=not follows_jump)):
            errors = {} if self._residual is None else {"error": self._residual_as_error()}
            self._residual = None
            self._references = ReferenceVectors(self._share, self._dtype, room, errors)
            self._open = _OpenStep(has_new_references=True)
            self._weights.of_copies = []
            if self.monitor.steps > 1:  # the first step has asked in its preview
                self._weights.are_shared = on_any_rank(self.comm, self.weight is not None)
        self._had_references = self._references is not None
        self._has_moved &= self._had_references
        if self._jumps is not None and not (follows_jump and self._had_references):
            self._jumps.load_state_dict({})

    def _allocate(self, *, leaves_reserve: bool) -> buffers.ReferenceMemory | None:
        share_bytes = self._share.square.size * self._dtype.itemsize if leaves_reserve else 0
        room = buffers.allocate_on_all_ranks(
            self.comm, buffers.sizes_of(self._share, self._dtype), self._near, share_bytes
        )
        if room is None:
            self._why_no_room = buffers.FULL_GPU
        return room

    def _step_with_references(
        self, references: ReferenceVectors, source: Vector, target: Vector
    ) -> None:
        weights = self._weights
        # The reference vectors of noise are not worth a further pass.
        if weights.are_shared and not self.monitor.ratio > self.rule.noise_above:
            references.rescale(weights.factors(self.comm, self.nodes, self._share.ranks))
        elif weights.of_copies:
            weights.of_copies = []
        jumps = self._jumps
        if jumps is not None:
            references.keeps_errors = jumps.may_be_parameters
            jumps.read_source(source, 1.0 if self.weight is None else self.weight)
        is_first = self._open is not None  # the reference vectors are new
        self._open = self._open or _ORDINARY_STEP
        if is_first:
            self._peak = self._in_python(self._start_shard, source, target)
        elif jumps is not None and jumps.suspects_source:
            self._peak = self._in_python(partial(self._keep_shard, references), source, target)
        else:
            peak = (
                self._native.with_references(source, target, references) if self._native else None
            )
            if peak is None:
                peak = self._in_python(references.average_into, source, target)
            self._peak = peak
        if jumps is not None:
            jumps.read_mean(target)
            if not jumps.is_due:
                self._kept = None
            elif isinstance(self._near, np.ndarray):
                self.correct_last_step(target)

    def _keep_shard(self, references: ReferenceVectors, own: Vector, mean: Vector) -> float:
        self._kept = references.spare_shard()
        self._kept[own.size :] = 0
        copy_vector(own, self._kept[: own.size])
        return references.average_into(own, mean)

    @property
    def awaits_gpu(self) -> bool:
        """See `Reducer`."""
        return self._jumps is not None and self._jumps.is_due

    def correct_last_step(self, target: Vector) -> bool:
        """See `Reducer`. It replaces the mean of a jump by the exact one; references stay."""
        jumps = self._jumps
        shard = self._share
        own, self._kept = self._kept, None
        if jumps is None or not (jumps.is_due and jumps.judge(self.comm)):
            return False
        assert self._references is not None
        is_kept = own is not None and jumps.suspects_source
        if not shard.square.size:  # the node has more ranks than there are shards
            own = namespace(self._near).empty(0, self._dtype)
        elif not is_kept:
            own = references.recovered_source(self._references, shard.square)
        with self._node or nullcontext():
            if own.size:
                references.repeat(self._references, shard.peers, own, has_errors=not is_kept)
            self._gather(own, target)
        self._peak = math.inf
        jumps.note_exact_mean(target)
        if self._exact.arrays:
            self._exact_step.write_means(target)
        return True

    def _gather(self, own: Array, target: Vector) -> None:
        """Write the shards of the node's ranks, which have whole rows."""
        shards = self._share.shares
        at = shards[self.nodes.local_rank]
        own = own[: at.stop - at.start]
        if self._node is None:
            copy_vector(own, target)
            return
        if not isinstance(own, np.ndarray):  # GPUs gather in place
            target[at] = own
        self._node.gather(target, shards, own)

    def _in_python(self, of_share: Callable[..., float], source: Vector, target: Vector) -> float:
        """Average the nodes' sums, and return a bound on the first entries of the mean's blocks."""
        if (node := self._node) is None:
            with self._planned(self._share, target):
                return of_share(source, target)
        shards = self._share.shares
        with node, self._planned(self._share, target):
            own = node.reduce_in_little_memory(source, shards, in_place=source is target)
            scale(own, self.nodes.count / self.nodes.size)
            of_share(own, own)
            node.gather(target, shards, own)
        return math.inf  # the other shards are unknown

    def _start_shard(self, own: Vector, mean: Vector) -> float:
        """Take the first step of new references. A loop may never recover from a mean in 4 bits."""
        assert self._references is not None
        if self._has_moved:  # the loop may have converged to the last digit
            return self._references.average_exactly(own, mean)
        self._references.prime(own)
        return self._references.average_into(own, mean)

    def _deliver_shard(self, own: Vector, mean: Vector) -> float:
        with np.errstate(over="ignore"):
            vector = self._with_residual(own, self._residual_shard()).astype(np.float32)
        self._share.average(vector := like(vector, self._near))
        copy_vector(vector, mean)
        return math.inf

    def _deliver(self, source: Vector, target: Vector) -> None:
        """Take an exact step."""
        self._open = _OpenStep()
        if self._residual is None:
            exact_mean(self.comm, source, target)
        else:
            vector = like(self._with_residual(source, self._residual_vector()), self._near)
            copy_vector(self.comm.allreduce(vector, "mean"), target)

    def _with_residual(self, own: Vector, residual: Array) -> Vector:
        """Return their sum as a new vector on the host."""
        source = copy_vector(own, np.empty(own.size, self._dtype)) if is_list(own) else own
        return with_errors(to_host(source), residual)

    def _residual_as_error(self) -> Array:
        """Return the error with which new reference vectors deliver the residual."""
        residual = self._residual_shard()
        error = np.zeros(self._share.square.size, half_of(self._dtype))
        for part in blocks(residual):
            error[: residual.size][part] = narrow(residual[part])
        return error

    def _residual_vector(self) -> Array:
        assert self._residual is not None
        return vector_of(self._residual, entries_in(self._shapes), self._dtype)

    def _residual_shard(self) -> Array:
        """Return this rank's shard of what the ranks of its node owe; collective over these."""
        residual = self._residual_vector()
        if self._node is not None:
            node = NodeSum(self.comm, self.nodes)  # whose memory no step uses
            residual = node.reduce_in_little_memory(residual, self._share.shares, in_place=False)
            scale(residual, self.nodes.count / self.nodes.size)
        return residual

    def _commit(self) -> None:
        if self._saved is not None:
            if room := self._allocate(leaves_reserve=False):  # the run has had them before
                self._references = ReferenceVectors(self._share, self._dtype, room, self._saved)
            self._saved = None
        if self._open is None:
            return
        if self._references is not None:
            self._references.commit()
        self._is_tainted |= self._open.taints
        self._has_moved = False
        self._residual = None
        self._open = None
        if self._jumps is not None:
            self._jumps.is_open = False
            if self._jumps.has_jumped:
                self._forget_old_values()

    def _forget_old_values(self) -> None:
        """Drop the references and the running square. The errors that a jump has left stay owed."""
        vectors = self._reference_vectors()
        errors = {name: on_host(vectors[name]) for name in ("error", "mean error")}
        del vectors
        self._free()
        state = super().state_dict() | {REFERENCES: errors}
        self._residual = self._residual_in(state, self._shapes)
        shard = self._share
        shard.steps = 0
        if shard.square.size:
            memory_of(shard.square).clear(shard.square)

    def _free(self) -> None:
        self._references = None
        self._saved = None
        if self._had_references:  # so the next step begins an encoding
            self._had_references = None
        self._staging = Scratch()
        if not self.why_exact and self._node is not None:
            self._node.free_scratch()

    @property
    def sending(self) -> Sending:
        """The encoding of the next step, and its reason; after `start`."""
        exact = self.exact_part(has_references=self._may_have_references)
        return exact.described(self._compression)

    @property
    def _compression(self) -> Sending:
        if self.monitor.is_noise:
            return Sending("quantized", "successive arrays are uncorrelated")
        if self._why_no_room:
            return Sending("quantized", self._why_no_room, self.monitor.is_steady)
        if self.monitor.is_steady:
            return Sending("changes", "successive arrays are correlated", needs_references=True)
        return Sending("changes", "successive arrays have not proved uncorrelated yet")

    @property
    def ended_encoding(self) -> Sending | None:
        """See `Reducer`."""
        if self._had_references is None or self._had_references == (
            self.sending.encoding == "changes"
        ):
            return None
        if self._had_references:
            ended = Sending("changes", "successive arrays have only just proved uncorrelated")
        else:
            ended = Sending("quantized", "successive arrays have only just become correlated", True)
        return self._exact.described(ended)

    @property
    def has_residual_to_deliver(self) -> bool:
        """See `Reducer`."""
        return self._residual is not None and self._open is None

    def note_bad_step(self, *, is_mask: bool) -> None:
        """See `Reducer`."""
        self._open = (self._open or _OpenStep())._replace(is_bad=True, taints=not is_mask)

    def forget_last_step(self) -> None:
        """See `Reducer`."""
        if self._open is not None and self._open.has_new_references:
            if self._has_moved and self._residual is None:  # their errors have the residual
                references = {REFERENCES: self._saved or self._reference_vectors()}
                self._residual = self._residual_in(super().state_dict() | references, self._shapes)
            self._free()
        self._open = None
        if self._jumps is not None:
            self._jumps.forget_last_step()
        if self.monitor.steps:
            self.monitor.forget_last_step()

    def clear(self) -> None:
        """See `Reducer`. Reference vectors stay unless they are tainted."""
        self._commit()
        if self._is_tainted:
            self._residual = None
        if self._is_tainted or self.sending.encoding != "changes":
            self._free()
            super().clear()
        self._is_tainted = False

    @contextmanager
    def rolled_back(self) -> Iterator[None]:
        """See `Reducer`. The step delivers the small errors of the reference vectors once more."""
        self._commit()
        residual, self._residual = self._residual, None
        is_plain = self.sending.encoding != "changes"
        with super().rolled_back() if is_plain else nullcontext():
            yield
        self._residual = residual
        self.forget_last_step()

    def state_dict(self) -> State:
        """See `Reducer`. A bad step stays open in it."""
        if self._open is not None and not self._open.is_bad:
            self._commit()
        if not (state := super().state_dict() | residual_state(self._residual)):
            return {}
        if references := self._saved or self._reference_vectors():
            state[REFERENCES] = references
        state[CHANGES] = {
            "why_no_room": self._why_no_room,
            "is_tainted": self._is_tainted,
            "open": self._open and list(self._open),
            "has_moved": self._has_moved or bool(self.why_exact),
            "weights": asdict(self._weights),
        }
        return state | self.monitor.state_dict() | (self._jumps.state_dict() if self._jumps else {})

    def _reference_vectors(self) -> State:
        if (references := self._references) is None:
            return {}
        return references.state_dict() | (references.uncommitted() if self._open else {})

    def load_state_dict(self, state: State) -> None:
        """See `Reducer`. On other nodes, or in another dtype, the reference vectors start anew."""
        self._reset()
        self.monitor.load_state_dict(state)
        counters = state.get(CHANGES, {})
        self._is_tainted = counters.get("is_tainted", False)
        leaders = on_host(state.get("nodes", {}).get("leaders", ())).tolist()
        has_moved = leaders != leaders_of(self.comm) or bool(self.why_exact)
        has_moved |= REFERENCES in state and state[REFERENCES]["copy"].dtype != self._dtype
        self._has_moved = has_moved or counters.get(
            "has_moved", RESIDUAL in state or not self.monitor.steps
        )
        if has_moved or RESIDUAL in state:
            self._residual = self._residual_in(state, self._shapes)
        if self._jumps is not None:
            self._jumps.load_state_dict({} if has_moved else state)
        if has_moved:
            return
        super().load_state_dict(state)
        self._why_no_room = counters.get("why_no_room", self._why_no_room)
        self._open = _OpenStep(*counters["open"]) if counters.get("open") else None
        self._weights = Weights(**counters.get("weights", {}))
        if REFERENCES in state:
            self._saved = dict(state[REFERENCES])
            self._had_references = True

    def _residual_in(self, state: State, shapes: Shapes) -> list[Piece] | None:
        return residual_in(state, shapes, self.comm.rank, self.comm.size)

    def widened(self, state: State, old: Shapes, new: Shapes) -> State:
        """See `Reducer`. The reference vectors start anew."""
        found = super().widened(state, old, new) | self.counters(state)
        found |= correlation.widened_counters(state, old, new)
        if (pieces := self._residual_in(state, old)) is not None:
            found |= residual_state(widened_pieces(pieces, old, new))
        return found

    def counters(self, state: State) -> State:
        """See `Reducer`."""
        own = {"is_tainted": state.get(CHANGES, {}).get("is_tainted", False), "has_moved": True}
        return {CHANGES: own, NOISE: state.get(NOISE, {})}

    def resharded(self, counters: State, shapes: Shapes, job: reducer.SavedJob) -> State:
        """See `Reducer`. The reference vectors start anew."""
        pieces: list[Piece] = []
        with self.comm.raise_on_all_ranks():
            for number in job.inherited:
                rank, saved = job.read(number)
                for first, values in residual_in(saved, shapes, rank, job.size) or ():
                    add_piece(pieces, Piece(first, values * job.factor))
                del saved
        has_residual_to_deliver = self.comm.gather_scalars(len(pieces)).any()
        state = super().resharded(counters, shapes, job) | counters
        return state | residual_state(pieces if has_residual_to_deliver else None)
