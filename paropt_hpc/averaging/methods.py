"""The exchange or the gossip that the options of an `Averager` stand for."""

import zlib
from collections.abc import Callable
from functools import partial
from numbers import Integral, Real
from typing import Any

import numpy as np

from paropt_hpc._deprecation import added_attributes, logger
from paropt_hpc.averaging import widening
from paropt_hpc.averaging.exact_mean import ExactMean
from paropt_hpc.averaging.forms import Forms, entries_of, shapes_of
from paropt_hpc.averaging.packing import Packing
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.gossip._step_counts import StepCounts
from paropt_hpc.comm.topology import from_matrices
from paropt_hpc.compress import Compressor, TopK, why_whole
from paropt_hpc.errors import ConfigError, RankFailed
from paropt_hpc.exchange import Dense, FewBits
from paropt_hpc.exchange._direct import DirectFewBits
from paropt_hpc.exchange.sparse import SparseConfig
from paropt_hpc.gossip.by_nodes import named_graph
from paropt_hpc.gossip.weights import default_momentum
from paropt_hpc.kernels.arrays import Array, namespace
from paropt_hpc.train.strategies.gossip import Gossip

# From a vector to another one, or to itself; collective.
Step = Callable[[Array, Array], None]

IN_THE_SAME_CALL = (
    "in gossip, what has always been None must become an array on all ranks in the same call; "
    "otherwise give the Averager all arrays in advance, by like="
)
_CHEAP_COPY = 1 << 16  # entries, which take about as long to copy as a message between nodes


@added_attributes(_is_exact=False, saved_options=lambda old: old.options)
class ByExchange:
    """The mean over all ranks in every step.

    Attributes
    ----------
    is_repeatable : bool
        Whether a step has no state, and loses nothing by working on a copy on the host.
    has_residual : bool
        Whether a part of a gradient may arrive in later steps.
    """

    _has_warned = False

    def __init__(
        self,
        comm: Communicator,
        density: float | None,
        bits: float | None,
        hierarchical: bool | None,
        warmup_steps: int | None = None,
    ) -> None:
        self.part: Any = Dense(comm, overlap=False)
        self.options = "no compression"
        self._top_k: Compressor | None = None
        if density is not None:
            top_k = TopK(float(density), bits=bits, warmup_steps=warmup_steps)
            sparse = SparseConfig(hierarchical=hierarchical).build(comm, top_k)
            self.part, self._top_k = sparse, sparse.compressor
            self.options = f"density={top_k.density}" + (f", bits={top_k.bits}" if bits else "")
            if bits or warmup_steps:
                self.options += f", warmup_steps={top_k.warmup_steps}"
        elif bits is not None:
            self.part, self.options = DirectFewBits(comm, bits), f"bits={bits:g}"
        self._is_exact = bool(hierarchical) and comm.shape.nodes == 1
        self.saved_options = self.options
        self._comm, self._counts = comm, comm._transport.cached(StepCounts)

    def start(self, packing: Packing, arrays: Any, forms: Forms) -> None:
        """Allocate the state and the vector of `packing`; collective."""
        self.part.shapes = shapes_of(forms)
        self.part.start(packing.size, packing.dtype, packing.xp)
        self._dense = self._is_exact or isinstance(self.part, Dense) or bool(self.part.sent_whole)
        self._packing, self._exact = packing, ExactMean(self._comm, packing, arrays)
        self.takes_lists = self._exact.takes_lists or not self._dense
        if not self.takes_lists and packing.is_on_host and len(packing.forms) > 1:
            packing.allocate(self._comm.empty)  # for a zero-copy all-reduce
        self._index = self._counts.add(self._comm._transport)
        is_whole = isinstance(self.part, Dense) or bool(why_whole(packing.size, self._comm.size))
        copies = packing.always_copies(self.takes_lists) or packing.size < _CHEAP_COPY
        self.is_repeatable = is_whole and copies and packing.is_on_host and packing.size > 0
        self.has_residual = not self._dense and getattr(self.part, "bits", 0) < 4
        has_scalars = any(not one.shape for one in forms.values())
        if has_scalars and not self._dense and self._comm.rank == 0 and not self._has_warned:
            self._has_warned = True
            logger(__name__).warning(
                "paropt: with %s, scalars are compressed like the other entries; average a loss or "
                "a metric by an Averager without options",
                self.options,
            )

    def stop(self) -> None:
        """Prepare another `start`, which clears all the state of an exchange."""

    @property
    def needs_state(self) -> bool:
        """Whether it would go wrong without its state, rather than estimate its scales anew."""
        return not isinstance(self.part, FewBits) or (self.part.bits < 2 and not self._is_exact)

    def has_state(self, forms: Forms, ranks: int) -> bool:
        """Return whether it saves anything for these arrays, or may for unknown ones."""
        if isinstance(self.part, FewBits):
            return not why_whole(entries_of(forms), ranks) if forms else ranks > 1
        return self._top_k is not None

    def widened(self, state: dict[str, Any], old: Forms, new: Forms) -> dict[str, Any]:
        """Return a state for the `new` arrays with the residual of the `old` ones; collective."""
        if isinstance(self.part, FewBits):
            return widening.of_few_bits(self.part, state, old, new)
        return {} if self._top_k is None else widening.of_top_k(state, old, new)

    def step(self, source: Array, target: Array) -> None:
        """Average, with compression."""
        self._counts.begun[self._index] += 1
        # On a single node, a state of several nodes may have brought a residual.
        if self._is_exact and isinstance(self.part, FewBits):
            part: Any = self.part
            if not part.sent_whole and part.has_unsent:
                self._packing.through_vector(part.average_exactly, source, target)
            else:
                self._exact.average(source, target)
            return
        if self._dense and self.part.residual is None:
            self._exact.average(source, target)
            return
        if not (isinstance(source, list) and self.part.try_average_pieces(source, target)):
            self._packing.through_vector(self.part.average_into, source, target)
        if self._top_k is not None and self._top_k.nonfinite:
            # This result shows them on all ranks. The others would spoil many later steps.
            residual = self._top_k.residual
            residual[~namespace(residual).isfinite(residual)] = 0

    def finish(self, source: Array, target: Array) -> None:
        """Average exactly."""
        self._counts.compare(self._index)
        self._exact.average(source, target)


class ByGossip:
    """A weighted mean over the neighbors in every step."""

    is_repeatable = has_residual = False
    needs_state = True

    def __init__(
        self, comm: Communicator, topology: Any, momentum: float | None, **options: Any
    ) -> None:
        bits, overlap, hierarchical = options["bits"], options["overlap"], options["hierarchical"]
        if isinstance(topology, str):
            topology = named_graph(topology, comm, hierarchical)
        elif not hasattr(topology, "neighbors"):
            topology = from_matrices(topology)
        # One that keeps the mean.
        checked: Any = Gossip(comm, None, topology, hierarchical=hierarchical).topology
        if momentum is None:
            momentum = default_momentum(topology, bits, overlap)
        self._new = partial(Gossip, comm, None, checked, mixing_momentum=momentum, **options)
        self.part = self._new()
        sent = f"bits={bits and int(bits)}, overlap={overlap}"
        self.options = self.saved_options = (
            f"a topology with the checksum {_checksum(topology):08x}, "
            f"{sent}, mixing_momentum={float(momentum)}"
        )
        if hierarchical:  # the graph, and with it the momentum, depend on the number of nodes
            self.saved_options = f"a topology, {sent}, hierarchical=True"

    def start(self, packing: Packing, arrays: Any, forms: Forms) -> None:
        """Allocate the state and the vector of `packing`; collective."""
        self.part._start_apart(vector := packing.joined(arrays))
        self._packing, self._exact = packing, None
        if self.part.hierarchical and self.part.comm.shape.nodes == 1:
            self._exact = ExactMean(self.part.comm, packing, arrays)
            self.takes_lists = self._exact.takes_lists
        else:
            self.takes_lists = len(packing.forms) > 1 and self.part._prepare_for_lists(vector)

    def stop(self) -> None:
        """Prepare another `start`."""
        self.part.load_state_dict(self.part.state_dict())  # this completes open messages
        self.part = self._new()

    def has_state(self, forms: Forms, ranks: int) -> bool:
        """Return True: it saves at least the number of the step."""
        return True

    def widened(self, state: dict[str, Any], old: Forms, new: Forms) -> dict[str, Any]:
        """Return the fresh state at the old step. Gossip has no residual to take along."""
        return self.part.state_dict() | {name: state[name] for name in ("step", "optimizer")}

    def await_all(self) -> None:
        """Wait until all ranks have a further array; raise on all if one has gone on without."""
        try:
            self.part._compare_steps()
            self.part.comm.barrier()
        except RankFailed as error:
            raise RankFailed(f"{IN_THE_SAME_CALL} ({error})") from None

    def step(self, source: Array, target: Array) -> None:
        """Mix with the neighbors."""
        if self._exact is not None:
            self.part._count_step()
            self._exact.average(source, target)
            return
        self.part._step_without_optimizer(source if target is source else _filled(target, source))

    def finish(self, source: Array, target: Array) -> None:
        """Average exactly."""
        self._packing.through_vector(self._finish, source, target)

    def _finish(self, source: Array, target: Array) -> None:
        self.part.finish(_filled(target, source))


def _filled(target: Array, source: Array) -> Array:
    if target is not source:
        pairs = zip(target, source, strict=True) if isinstance(source, list) else [(target, source)]
        for piece, values in pairs:
            piece[:] = values
    return target


def _checksum(topology: Any) -> int:
    """Weights are rounded, since nodes may have computed them with different libraries."""
    steps, ranks = range(topology.period), range(topology.size)
    rows = (topology.neighbors(rank, step) for step in steps for rank in ranks)
    numbers = [number for row in rows for number in (*row.sources, *row.weights)]
    return zlib.crc32(np.array(numbers, np.float32).tobytes())


def method_for(
    comm: Communicator,
    density: Any,
    bits: Any,
    topology: Any,
    *,
    overlap: bool,
    momentum: Any,
    hierarchical: Any,
    warmup_steps: Any = None,
) -> ByExchange | ByGossip:
    """Return the method, or raise ConfigError; local."""
    for name, value in ("density", density), ("bits", bits):
        if isinstance(value, bool) or not isinstance(value, Real | None):
            raise ConfigError(f"{name} must be a number or None, got {value!r}")
    if hierarchical not in (None, False, True):
        raise ConfigError(f"hierarchical must be True, False or None, got {hierarchical!r}")
    if warmup_steps is not None:
        if isinstance(warmup_steps, bool) or not isinstance(warmup_steps, Integral):
            raise ConfigError(f"warmup_steps must be an integer or None, got {warmup_steps!r}")
        if density is None:
            raise ConfigError(
                f"warmup_steps={warmup_steps} is for Top-k; pass a density too, or leave it out"
            )
        warmup_steps = int(warmup_steps)
    if topology is None:
        if overlap or momentum:
            option = "overlap=True" if overlap else f"mixing_momentum={momentum}"
            raise ConfigError(f"{option} is for gossip; pass a topology too, or leave it out")
        return ByExchange(comm, density, bits, hierarchical, warmup_steps)
    if density is not None:
        raise ConfigError(
            f"density={density} and topology exclude each other; compress gossip with bits=4"
        )
    return ByGossip(comm, topology, momentum, bits=bits, overlap=overlap, hierarchical=hierarchical)
