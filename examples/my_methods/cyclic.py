"""Send every entry in turn."""

from typing import Literal

import numpy as np

from paropt_hpc.compress import Sparsifier, SparsifierConfig
from paropt_hpc.kernels.memory import index_dtype


class Cyclic(Sparsifier):
    """Sends each entry once in `period` steps."""

    def __init__(self, period):
        super().__init__()
        self.period = period

    def positions(self, values):
        """Return the entries whose turn it is."""
        return np.arange(
            self.steps % self.period, values.size, self.period, index_dtype(values.size)
        )


class CyclicConfig(SparsifierConfig):
    """Keys of ``[compress]``."""

    method: Literal["cyclic"] = "cyclic"
    period: int = 10  # steps

    def build(self, training):
        """Return the compressor."""
        return Cyclic(self.period)
