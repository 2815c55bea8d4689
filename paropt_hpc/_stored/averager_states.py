"""The state of an `Averager` in version 1, which the releases up to 0.16.0 have saved.

Its "settings" named the rule of its release, and are ignored: every state follows today's.
"""

from paropt_hpc.averaging.arrays.forms import ArraySpecs, real_shapes
from paropt_hpc.averaging.by_exchange import AllreduceStep
from paropt_hpc.exchange._mean import Shapes


def saved_shapes(specs: ArraySpecs, method: AllreduceStep) -> Shapes:
    """Return the arrays as they lay in its vectors. Options without a method left no gaps."""
    return real_shapes(specs) if method.is_bare else method.shapes_of(specs)
