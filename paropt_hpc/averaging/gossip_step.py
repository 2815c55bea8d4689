"""The steps of an `Averager` that mixes with its neighbors: a `Mixer`, and the count of steps."""

import zlib
from collections.abc import Sequence
from functools import partial
from itertools import accumulate
from typing import TYPE_CHECKING, Any

import numpy as np

from paropt_hpc._util.pickle_hooks import added_attributes
from paropt_hpc.averaging.allreduce_step import MAX_SHARE
from paropt_hpc.averaging.arrays.packing import Packing
from paropt_hpc.averaging.arrays.specs import ArraySpecs
from paropt_hpc.averaging.checks.compression import check_widths
from paropt_hpc.averaging.checks.unused_options import note_idle
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.topology import FROM_MATRICES
from paropt_hpc.compress.whole import why_whole
from paropt_hpc.errors import RankFailed
from paropt_hpc.exchange.padding import places_in
from paropt_hpc.exchange.reducer import ONE_NODE, Step, exact_mean
from paropt_hpc.exchange.transient_state import MASKED
from paropt_hpc.kernels.array_list import is_list, on_plain, on_vector
from paropt_hpc.kernels.arrays import Array, copied

if TYPE_CHECKING:
    from paropt_hpc.gossip.checks.overflow import OverflowCheck
    from paropt_hpc.gossip.options import Options

IN_THE_SAME_CALL = (
    "in gossip, what has always been None must become an array on all ranks in the same call; "
    "otherwise give the Averager all arrays in advance, by like="
)
AS_GIVEN = " (the default for a matrix)"  # follows the momentum in the options of a state


def _overflow_check(comm: Communicator) -> "OverflowCheck":
    from paropt_hpc.gossip.checks.overflow import OverflowCheck

    return OverflowCheck(comm)


@added_attributes(_overflow=lambda old: _overflow_check(old._comm), _ranges=())
class GossipStep:
    """A weighted mean over the neighbors in every step.

    Each array begins a block of the quantizer.

    Attributes
    ----------
    passed : tuple of str
        The names of the arguments that the user has passed.
    """

    is_repeatable = has_residual = compresses = tracks = _has_warned = False
    gossips = needs_state = follows_layouts = True
    wants_padding = True  # those that `start` has offered
    is_among_neighbors = False  # whether a step has no sum inside a node
    warm_up = 0
    bad_steps = None
    _exact: Step | None = None
    passed: tuple[str, ...] = ()

    def __init__(self, comm: Communicator, given: "Options") -> None:
        from paropt_hpc.gossip.checks.step_counts import StepCounter
        from paropt_hpc.gossip.mixer import Mixer
        from paropt_hpc.gossip.options import check_topology
        from paropt_hpc.gossip.stable_weights import default_momentum

        topology, bits, overlap, momentum, hierarchical, exact, *_ = given
        check_topology(topology, comm, hierarchical)
        # Methods such as EXTRA build on the product with their matrix, and diverge with momentum.
        is_as_given = momentum is None and topology.name == FROM_MATRICES
        if momentum is None:
            momentum = 0.0 if exact or is_as_given else default_momentum(topology, bits, overlap)
        self._options = given._replace(momentum=momentum).checked(comm.rank)
        self._comm = comm
        self._mixer = Mixer()
        self._steps = StepCounter()
        self._step = self._updates = 0
        self._overflow = _overflow_check(comm)
        self._ranges: Sequence[range] = ()  # of the arrays in the vector
        sent = f"bits={bits and int(bits)}, overlap={overlap}"
        sent += "".join(f", {flag}=True" for flag in given.flags)
        self.options = self.saved_options = (
            f"a topology with the checksum {_checksum(topology):08x}, "
            f"{sent}, mixing_momentum={float(momentum)}"
        )
        self.saved_options += AS_GIVEN * is_as_given
        if hierarchical:  # the graph, and with it the momentum, depend on the number of nodes
            self.saved_options = f"a topology, {sent}, hierarchical=True"

    def start(self, packing: Packing, arrays: Any, specs: ArraySpecs) -> None:
        """Allocate the state and the vector of `packing`; collective."""
        from paropt_hpc.gossip.factory import choose
        from paropt_hpc.gossip.padding import Arrays

        comm, options, vector = self._comm, self._options, packing.joined(arrays)
        self._steps.start(comm, options.topology, options.text)
        if options.bits or options.overlap:
            # The first public copy must be one that all ranks know, and near their values.
            vector = self._mean(vector)
        names = [f"arrays{path}" for path in specs]
        blocks = Arrays(names, [one.entries for one in specs.values()], MAX_SHARE)
        self._mixer = choose(comm, options, vector, lists=len(specs) > 1, arrays=blocks)
        packing.offer_padding(self._mixer.spread)
        is_exact = options.hierarchical and comm.shape.nodes == 1
        self._exact = packing.planned_mean() or partial(exact_mean, comm) if is_exact else None
        if not options.bits and not self._has_warned:
            self._has_warned = check_widths(comm, packing)
        self.is_among_neighbors = not options.hierarchical
        self._ranges = ranges_in(blocks.sizes, blocks.sizes)
        self._note_idle(packing, why_whole(vector.size, comm.size))

    def _note_idle(self, packing: Packing, why_exact: str) -> None:
        comm = self._comm
        alone = ONE_NODE if self._options.hierarchical and comm.shape.nodes == 1 else ""
        note_idle(comm, {"topology"}.intersection(self.passed), alone)
        lasting = "" if packing.may_grow else why_exact  # longer arrays would end that reason
        note_idle(comm, {"bits"}.intersection(self.passed), lasting or alone)

    def stop(self) -> None:
        """Prepare another `start`."""
        from paropt_hpc.gossip.checks.step_counts import StepCounter
        from paropt_hpc.gossip.mixer import Mixer

        self._mixer.load_state_dict({})  # this completes open messages
        self._mixer = Mixer()
        self._overflow = _overflow_check(self._comm)
        self._steps = StepCounter()
        self._step = self._updates = 0

    def state_dict(self) -> dict[str, Any]:
        """Return the state in the format of the strategy `Gossip`, without copies."""
        counters: dict[str, Any] = {"optimizer": {"steps": self._updates}, "step": self._step}
        if self._overflow.masked is not None:
            counters[MASKED] = [self._overflow.masked]
        return counters | self._mixer.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a state, after `start`."""
        self._step = int(state["step"])
        self._updates = int(state["optimizer"]["steps"])
        self._mixer.load_state_dict(state)
        (self._overflow.masked,) = state.get(MASKED, [None])

    def __setstate__(self, state: dict[str, Any]) -> None:
        if "part" in state:
            from paropt_hpc._stored import averager_pickles

            state = averager_pickles.by_gossip(state)
        vars(self).update(state)

    @property
    def given(self) -> "Options":
        """The options, with the topology as an object."""
        return self._options

    @property
    def steps_taken(self) -> int:
        """The steps of mixing so far."""
        return self._step

    def has_state(self, specs: ArraySpecs, ranks: int) -> bool:
        """Return True: it saves at least the number of the step."""
        return True

    def widened(self, state: dict[str, Any]) -> dict[str, Any]:
        """Return the fresh state at the old step. Gossip has no residual to take along."""
        kept = {name: state[name] for name in ("step", "optimizer")}
        return self.state_dict() | kept

    def await_all(self) -> None:
        """Wait until all ranks have brought a new array; raise on all if one has not."""
        try:
            self.compare_steps()
            self._comm.barrier()
        except RankFailed as error:
            raise RankFailed(f"{IN_THE_SAME_CALL} ({error})") from None

    def step(self, source: Array, target: Array) -> None:
        """Mix with the neighbors."""
        if self._overflow.is_due():
            self._overflow.look(source, self._ranges_in(source))
        if self._exact is not None:
            self._steps.count()
            self._exact(source, target)
            return
        self._steps.begin(self._options.topology, self._step)
        self._updates += 1
        if target is source and not is_list(target):
            self._mixer.mix(target, self._step)
        else:
            on_plain(partial(self._mixer.mix, step=self._step), source, target)
        self._steps.count()
        self._step += 1

    def _ranges_in(self, vector: Array) -> Sequence[range]:
        """Return those of the arrays in a vector that may have the mixer's gaps."""
        if self._mixer.spread is None:
            return self._ranges
        without_gaps = np.array([one.start for one in self._ranges])
        starts = places_in(vector, without_gaps, self._mixer.spread)
        return [range(at, at + len(one)) for at, one in zip(starts, self._ranges, strict=True)]

    def finish(self, source: Array, target: Array) -> None:
        """Average exactly."""
        on_vector(self._finish, source, target)

    def _finish(self, target: Array) -> None:
        self._mixer.check_mean(target, mean := self._mean(target))
        self._overflow.check_mean(target, mean, self._ranges)
        target[:] = mean
        self._mixer.restart(target)

    def compare_steps(self) -> None:
        """Raise if unequal numbers of steps have left a message unmatched; collective."""
        self._steps.compare(self._options.topology, self._step)

    def _mean(self, vector: Array) -> Array:
        self.compare_steps()
        return self._comm.allreduce(copied(vector), "mean")


def ranges_in(sizes: Sequence[int], padded: Sequence[int]) -> list[range]:
    """Return the places of arrays that take so many entries with their gaps."""
    return [range(at, at + n) for at, n in zip(accumulate(padded, initial=0), sizes, strict=False)]


def _checksum(topology: Any) -> int:
    """Return a checksum of the weights, rounded since the nodes' libraries may differ."""
    steps, ranks = range(topology.period), range(topology.size)
    rows = (topology.neighbors(rank, step) for step in steps for rank in ranks)
    numbers = [number for row in rows for number in (*row.sources, *row.weights)]
    return zlib.crc32(np.array(numbers, np.float32).tobytes())
