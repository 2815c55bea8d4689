"""Lion: the sign of a momentum (X. Chen et al., NeurIPS 2023, algorithm 2)."""

from typing import Literal

import numpy as np

from paropt_hpc.train import Optimizer, OptimizerConfig


class Lion(Optimizer):
    """Moves every parameter by the learning rate, up or down."""

    def apply(self, params, gradient):
        """Update the parameters in place."""
        momentum = self.buffer("momentum", gradient)
        params -= self.lr * np.sign(0.9 * momentum + 0.1 * gradient)
        momentum *= 0.99
        momentum += 0.01 * gradient


class LionConfig(OptimizerConfig):
    """Keys of ``[train]``."""

    optimizer: Literal["lion"] = "lion"

    def make_optimizer(self, rate, layers):
        """Return the optimizer."""
        return Lion(rate)
