"""An `Averager` that an earlier release has pickled. It has a single rank."""

from typing import Any

from paropt_hpc.averaging.arrays.specs import ArraySpec
from paropt_hpc.averaging.methods import METHODS, without_method
from paropt_hpc.exchange.quantized.reducer import QuantizedReducer
from paropt_hpc.gossip.checks.step_counts import StepCounter
from paropt_hpc.gossip.dense import PlainMixer
from paropt_hpc.gossip.options import Options


class DirectFewBits:
    """What a pickle has of the exchange that took the quantized steps up to 0.12.0."""

    _unsent: Any
    _unsent_steps = 0

    def state_dict(self) -> dict[str, Any]:
        """Return the residual that the rank has inherited from more ranks."""
        if not self._unsent_steps:
            return {}
        return {"nodes": {"unsent": self._unsent, "steps": self._unsent_steps}}


def make_mean() -> None:
    """Stand for the function that made the mean up to 0.16.0. A pickle has that mean too."""


def quantized(old: dict[str, Any]) -> dict[str, Any]:
    """Convert the attributes of a `QuantizedReducer` of 0.12.0, which kept such an exchange."""
    new = QuantizedReducer(old["comm"], old["bits"], None, aligns=False)
    new.load_state_dict(old.pop("exchange").state_dict())
    return vars(new) | old | {"is_one_node": old["_is_one_node"]}


def by_exchange(old: dict[str, Any]) -> dict[str, Any]:
    """Convert the attributes of an `AllreduceStep` up to 0.11.0, which kept a public exchange."""
    part = old["part"]
    given: dict[str, Any] = {"hierarchical": old.get("_is_exact") or None}
    if top_k := getattr(part, "compressor", None):
        given |= {"density": top_k.density, "bits": top_k.bits, "warmup_steps": top_k.warmup_steps}
    elif hasattr(part, "bits"):
        given["bits"] = part.bits
    if "method='topk'" in old["options"]:
        if "top_k" in old.get("default_settings", {}):
            given = {"hierarchical": given["hierarchical"] or False}
        new = METHODS["topk"].build(part.comm, given)
    elif "method='quantized'" in old["options"]:
        new = METHODS["quantized"].build(part.comm, given)
    else:
        new = without_method(part.comm, given)
    if (packing := old.get("_packing")) is not None:
        new.start(packing, [], specs_of(packing))
        new.load_state_dict(part.state_dict())
    return vars(new)


def specs_of(packing: Any) -> dict[str, Any]:
    """Return the real arrays of a packing, which a single rank lays out as the given ones."""
    pairs = zip(packing.paths, packing.specs, strict=True)
    return {path: ArraySpec(shape, dtype.name) for path, (shape, dtype) in pairs}


def by_gossip(state: dict[str, Any]) -> dict[str, Any]:
    """Convert a pickle of `GossipStep` up to 0.8.0, which kept a strategy. It has a single rank."""
    old, _ = state.pop("part"), state.pop("_new", None)
    options = Options(old.topology, old.bits, old.overlap, old.mixing_momentum, old.hierarchical)
    state |= {"_comm": old.comm, "_options": options, "_steps": StepCounter()}
    state |= {"_step": vars(old)["_step"], "_updates": old.optimizer.steps}
    return {"_mixer": PlainMixer(old.comm, old.topology), "saved_options": state["options"]} | state
