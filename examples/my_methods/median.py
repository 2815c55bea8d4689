"""Outliers on one rank do not affect the others."""

from typing import Literal

import numpy as np

from paropt_hpc.exchange import Exchange, ExchangeConfig


class Median(Exchange):
    """The median over the ranks, entry by entry, in place of the mean."""

    def finish(self, gradient, *, check=False):
        """Replace the gradient by the median; return whether it can be applied."""
        gradients = np.empty((self.comm.size, gradient.size), gradient.dtype)
        self.comm.allgather(gradient, gradients)
        np.median(gradients, axis=0, out=gradient)
        return not check or bool(np.isfinite(gradient).all())


class MedianConfig(ExchangeConfig):
    """Keys of ``[exchange]``."""

    name: Literal["median"] = "median"

    def build(self, comm, compressor):
        """Return the exchange."""
        return Median(comm)
