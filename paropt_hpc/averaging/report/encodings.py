"""How an `Averager` encodes its arrays, and what another method would make of them."""

from typing import Any

from paropt_hpc.averaging.allreduce_step import AllreduceStep
from paropt_hpc.averaging.engine import Engine
from paropt_hpc.averaging.methods import METHODS
from paropt_hpc.averaging.tracked_gossip_step import TrackedGossipStep
from paropt_hpc.compress.whole import why_whole
from paropt_hpc.exchange.reducer import Sending
from paropt_hpc.gossip.tracked.instability import Instability
from paropt_hpc.gossip.tracked.steps import Event, TrackedGossip

_FELL_BACK = "gossip fell back to all-reduce"


def sending_of(engine: Engine) -> Sending:
    """Return the encoding of the last steps; after the first call."""
    if isinstance(engine.method, AllreduceStep):
        return engine.method.mean.ended_encoding or engine.method.sending
    given = engine.method.given
    if given.hierarchical and engine.comm.shape.nodes == 1:
        return Sending("dense", "a single node gets the exact mean")
    if isinstance(engine.method, TrackedGossipStep) and engine.method.gossip:
        return _of_tracking(engine.method, engine.method.gossip)
    if not given.bits:
        return Sending("dense", "this gossip has no bits")
    if reason := why_whole(engine.packing.size, engine.comm.size):
        return Sending("dense", reason)
    return Sending("changes", f"this gossip has {given.bits:g} bits")


def _of_tracking(method: TrackedGossipStep, gossip: TrackedGossip) -> Sending:
    reasons = []
    if not gossip.fallback.step:
        reasons.append(method.why_exact or f"this gossip has {method.given.bits:g} bits")
    if pause := gossip.pause:
        began = Event(pause.start, Instability.FAST)
        reasons.append(f"{_FELL_BACK} {began}, and began again in step {pause.stop}")
    if gossip.fallback.step:
        reasons.append(f"{_FELL_BACK} {gossip.fallback}")
    elif gossip.end_of_overlap.step:
        reasons.append(f"the overlap ended {gossip.end_of_overlap}")
    form = "quantized" if gossip.fallback.step else "changes"
    return Sending("dense" if method.why_exact else form, "; ".join(reasons))


def share_of(engine: Engine, options: dict[str, Any]) -> float:
    """Return the most that a method would send, over the dense bytes: 1 if it falls back."""
    other = METHODS[options["method"]].build(engine.comm, options)
    assert isinstance(other, AllreduceStep)
    specs = engine.specs
    itemsize = engine.packing.dtype.itemsize
    if other.saves_nothing(specs, itemsize):
        return 1.0
    return other.max_bytes(specs) / (engine.packing.size * itemsize)
