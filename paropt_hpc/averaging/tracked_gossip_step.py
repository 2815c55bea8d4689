"""The two calls in a step of ``method="gossip"``: a `TrackedGossip` on the vectors of a packing."""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from paropt_hpc.averaging.allreduce_step import MAX_SHARE
from paropt_hpc.averaging.arrays.packing import Packing
from paropt_hpc.averaging.arrays.specs import ArraySpecs, aligned, entries_of
from paropt_hpc.averaging.checks.unused_options import SAVES_NOTHING
from paropt_hpc.averaging.gossip_step import GossipStep, ranges_in
from paropt_hpc.comm import Communicator
from paropt_hpc.compress.whole import why_whole
from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange.padding import Padding
from paropt_hpc.exchange.reducer import Entries, Step, exact_mean
from paropt_hpc.exchange.transient_state import TRACKING as KEY
from paropt_hpc.kernels import device
from paropt_hpc.kernels.array_list import Vector

if TYPE_CHECKING:
    from paropt_hpc.averaging.checks.unused_result import LoopCheck
    from paropt_hpc.gossip.options import Options
    from paropt_hpc.gossip.tracked.steps import TrackedGossip

TRACKED = ", with tracked gradients"  # ends the description of the options
NEEDS_GRADIENTS = (
    "method='gossip' needs the gradients too, or Adam and similar optimizers would end at a wrong "
    "optimum. Before the optimizer's step, add `g = gossip.gradients(g, at=w)`, or with PyTorch "
    "`gossip.gradients(model)` for the same model or list of parameters as in this call, and use "
    "the learning rate of all-reduce. To mix only the parameters, as in D-PSGD, pass "
    'topology="mesh", bits=4, hierarchical=True without method'
)


class TrackedGossipStep(GossipStep):
    """A step calls `keep`, `track` and then `step`. On a single node, the last two are exact means.

    Attributes
    ----------
    gossip : TrackedGossip or None
        After `start`, if there are several nodes.
    is_open : bool
        Whether `track` has been called since the last `step`.
    is_compiled : bool
        Whether JAX has compiled a call of `track`, which it may run at any time.
    why_exact : str
        After `start`, the reason why the messages are not quantized, or empty.
    on_second_call : callable
    """

    tracks = True
    wants_padding = is_open = is_compiled = False
    why_exact = ""
    gossip: "TrackedGossip | None" = None
    on_rare_step: Callable[[], None] | None = None
    on_new_form: Callable[[], None] | None = None
    on_second_call: Callable[[], None] | None = None
    _gaps: Padding | None = None
    _loop: "LoopCheck | None" = None

    def __init__(self, comm: Communicator, given: "Options") -> None:
        super().__init__(comm, given)
        self.options += TRACKED
        self.saved_options += TRACKED

    def start(self, packing: Packing, arrays: Any, specs: ArraySpecs) -> None:
        """Allocate the state and the vector of `packing`; collective."""
        from paropt_hpc.gossip.tracked.steps import EXACT_STEPS, TrackedGossip
        from paropt_hpc.kernels.few_bits import nbytes
        from paropt_hpc.kernels.reference.few_bits import block_of

        comm, options = self._comm, self._options
        self.warm_up = EXACT_STEPS
        self._steps.start(comm, options.topology, options.text)
        bits, sizes = int(options.bits or 0), [one.entries for one in specs.values()]
        padded = [one.entries for one in aligned(specs, block_of(bits)).values()]
        self.why_exact = why_whole(entries_of(specs), comm.size)
        if nbytes(sum(padded), bits) > MAX_SHARE * packing.size * packing.dtype.itemsize:
            self.why_exact = self.why_exact or SAVES_NOTHING
        self._note_idle(packing, self.why_exact)
        self._ranges = ranges_in(sizes, sizes)
        if options.topology.size == 1 or not packing.size:
            self._exact = packing.planned_mean() or partial(exact_mean, comm)
            self._loop = self._new_check() if comm.size > 1 and packing.size else None
            return
        near = packing.joined(arrays)
        if self.why_exact:
            options, padded = options._replace(bits=None), sizes
        elif padded != sizes and packing.pad_to(padded):
            self._ranges = ranges_in(sizes, padded)
        elif padded != sizes:
            self._gaps = Padding(sizes, padded, packing.dtype)
        entries = [Entries(n, dtype) for n, (_, dtype) in zip(sizes, packing.specs, strict=True)]
        self.gossip = TrackedGossip(comm, options, near, entries, padded)
        self.gossip.on_rare_step = self.on_rare_step
        self.gossip.on_new_form = self.on_new_form
        self._loop = self._new_check()

    def _new_check(self) -> "LoopCheck":
        from paropt_hpc.averaging.checks.unused_result import LoopCheck

        return LoopCheck(self._comm, self._ranges)

    def stop(self) -> None:
        """Prepare another `start`."""
        if self.gossip:
            self.gossip.wait()
        self.gossip = self._gaps = self._loop = None
        super().stop()

    def keep(self, params: Vector, _: Vector) -> None:
        """Note the parameters of the next gradient."""
        if self.gossip:
            self._steps.begin(self._options.topology, self._step)
        if self._loop:
            self._loop.note_params(params, self._step, is_open=self.is_open)
        if self.gossip:
            self.gossip.keep(self._gaps.padded(params, params)[0] if self._gaps else params)

    def track(self, source: Vector, target: Vector) -> None:
        """Write an estimate of the mean gradient."""
        if self._loop:
            self._loop.note_gradient(source, self._step)
        self._take(self.gossip.track if self.gossip else None, source, target)
        self._steps.count()
        self._step += 1
        self.is_open = True

    def remember(self, params: Vector, _: Vector) -> None:
        """Note the parameters after a gradient that is not finite; local."""
        assert self.gossip
        self.gossip.remember(self._gaps.padded(params, params)[0] if self._gaps else params)

    def step(self, source: Vector, target: Vector) -> None:
        """Mix the parameters after the optimizer's step."""
        if not self.is_open:
            raise ConfigError(NEEDS_GRADIENTS)
        self.is_open = False
        if self.on_second_call is not None:
            self.on_second_call()
        if gpu := device.open_step():  # the host needs nothing of this call
            gpu.may_end_early = True
        if self._overflow.is_due():
            self._overflow.look(source, self._ranges)
        if self._loop:
            self._loop.note_second_call(source, self._step)
        self._take(self.gossip.settle if self.gossip else None, source, target)

    def _take(self, step: Step | None, source: Vector, target: Vector) -> None:
        if step is None:
            assert self._exact is not None
            self._exact(source, target)
        elif self._gaps is None:
            step(source, target)
        else:
            self._gaps.run(step, source, target)

    def finish(self, source: Vector, target: Vector) -> None:
        """Average exactly. The state stays, so the run goes on alike from either parameters."""
        if self._loop:
            self._loop.note_finish()
        super().finish(source, target)
        if self.gossip:
            self.gossip.wait()

    def state_dict(self) -> dict[str, Any]:
        """Return the state, without copies. Apart from `KEY`, plain mixing has its keys too."""
        own = self.gossip.state_dict() if self.gossip else {}
        return super().state_dict() | {KEY: own | {"is open": self.is_open}}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a state, after `start`. From that of plain mixing, the tracking begins anew."""
        super().load_state_dict(state)
        self.is_open = was_open(state)
        if self.gossip:
            self.gossip.load_state_dict(state.get(KEY, {}))

    def widened(self, state: dict[str, Any]) -> dict[str, Any]:
        """Return the fresh state at the old step."""
        return super().widened(state) | {KEY: {"is open": was_open(state)}}


def was_open(state: dict[str, Any]) -> bool:
    """Return whether the method's state was saved between the two calls of a step."""
    return bool(state.get(KEY, {}).get("is open"))
