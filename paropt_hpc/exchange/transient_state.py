"""The parts of a mean's state that come and go during a run, or are no arrays.

An `Averager` stores them apart, so that the keys and shapes of its state never change. Their keys
stand here, so that it can do so without loading every method.
"""

BAD_STEPS = "bad steps"
LEVELS = "levels"  # of Top-k: lists of numbers that belong to this rank alone
CHANGES = "changes"
NOISE = "noise"
PHASES = "phases"
ARRAY_SCALES = "boosts"
MASKED = "masked"  # of gossip
#: The keys, at the top of a state, whose values JSON can store.
COUNTERS = BAD_STEPS, LEVELS, CHANGES, NOISE, PHASES, ARRAY_SCALES, MASKED

REFERENCES = "copies"
RESIDUAL = "owed"
NOISE_SAMPLES = "noise samples"
JUMPS = "jumps"
QUANTIZED = "quantized"
#: The keys, at the top of a state, of dicts with vectors that come and go, and may be long.
BULKY = REFERENCES, RESIDUAL, NOISE_SAMPLES, JUMPS, QUANTIZED

TRACKING = "tracking"  # gossip's dict of that kind
GAPS_OF = "gaps of "  # in gossip, before the key of a vector; 2 bits have no code for zero

# The last keys of what a mean has only after clipping, or while it delivers an old residual.
_TRANSIENT = {("top_k", "factors"), ("top_k", "noted"), ("nodes", "unsent"), ("nodes", "steps")}


def is_transient(keys: tuple[str, ...]) -> bool:
    """Return whether the value to which these keys lead is missing in some steps."""
    return keys[-2:] in _TRANSIENT
