"""The constants that decide whether there are reference vectors."""

from typing import NamedTuple

# The peaks of a sample that are not extreme, with room for a drift until the next verdict.
LEAST_ORDINARY, LARGEST_ORDINARY = 1e-28, 1e22


class Thresholds(NamedTuple):
    """A *ratio* is the energy of the arrays' deltas over their own: 2 for noise, 0 if steady."""

    first_steps: int = 64  # before which nothing counts as noise; the first errors are the largest
    period: int = 8  # steps from one all-reduce of the energies to the next
    window: int = 3  # the steps up to such an all-reduce that are sampled
    noise_above: float = 1.3  # the ratio at which the reference vectors go
    steady_below: float = 0.8  # and that at which they return
    # The ratio below which noise cannot hide a rounding without reference vectors.
    exact_below: float = 0.1
    max_share: int = 2**25  # entries; a longer shard never gets reference vectors
