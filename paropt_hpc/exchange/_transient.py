"""The parts of a mean's state that come and go during a run, or are no arrays.

An `Averager` stores them apart, so that the keys and shapes of its state never change.
"""

from paropt_hpc.exchange import _boosts
from paropt_hpc.exchange._bad_steps import KEY as BAD_STEPS
from paropt_hpc.exchange.quantized.changes import jumps, mean, noise, owed
from paropt_hpc.exchange.quantized_topk import phases
from paropt_hpc.exchange.quantized_topk.sender import LEVELS

#: The keys, at the top of a state, whose values JSON can store.
COUNTERS = BAD_STEPS, LEVELS, mean.COUNTERS, noise.COUNTERS, phases.COURSE, _boosts.KEY

#: The keys, at the top of a state, of dicts with vectors that come and go, and may be long.
BULKY = owed.COPIES, owed.OWED, noise.SAMPLES, jumps.KEY, phases.QUANTIZED

# The last keys of what a mean has only after clipping, or while it delivers an old residual.
_TRANSIENT = {("top_k", "factors"), ("top_k", "noted"), ("nodes", "unsent"), ("nodes", "steps")}


def is_transient(keys: tuple[str, ...]) -> bool:
    """Return whether the value to which these keys lead is missing in some steps."""
    return keys[-2:] in _TRANSIENT
