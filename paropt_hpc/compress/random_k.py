"""Random sparsification with error feedback, at the same positions on all ranks."""

import math
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.compress.compressor import Training
from paropt_hpc.compress.topk import Density, Sparsifier, SparsifierConfig, check_density
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels import topk
from paropt_hpc.kernels.arrays import on_gpu_of
from paropt_hpc.kernels.device import array_module


class RandomK(Sparsifier):
    """Send random entries, a share ``density`` of all, at the same positions on all ranks.

    Because all ranks draw the same positions, these need not be sent, and an all-reduce can sum the
    values like a short dense vector: see `take` and `put`. `compress` returns a message as usual.

    Parameters
    ----------
    density : float
        Fraction of the entries to send, in (0, 1]; at least one entry is sent.
    momentum : float
        Momentum correction and momentum factor masking; see `Sparsifier`.
    values : {"float16", "bfloat16", "int8", "qsgd4", "sign", "two_bit"}, optional
        Send messages with quantized values; see `Sparsifier`. Default: no quantization, which
        `take` and `put` need.
    seed : int
        The seed of the positions; the same on all ranks.
    rounding_seed : int
        The seed of the random rounding of ``qsgd4``; must differ between ranks.

    Attributes
    ----------
    residual, saturated
        As in `TopK`.
    nonfinite : int
        Number of NaN and infinite entries among those sent.

    Notes
    -----
    The equations of `TopK` hold. An entry is sent every 1/density steps on average [1]_.

    References
    ----------
    .. [1] S. Stich, J.-B. Cordonnier, M. Jaggi, "Sparsified SGD with memory", NeurIPS 2018,
       section 2.
    """

    @whole_numbers
    def __init__(
        self,
        density: float,
        *,
        momentum: float = 0.0,
        values: str | None = None,
        seed: int = 0,
        rounding_seed: int = 0,
    ) -> None:
        super().__init__(momentum, values, rounding_seed)
        self.density = check_density(density)
        self.seed = seed
        self._indices: NDArray[Any] = np.empty(0, np.uint32)

    @property
    def summable(self) -> bool:
        """Whether `take` and `put` can be used: values are not quantised."""
        return self._values.type is None

    @on_gpu_of("gradient")
    def take(self, gradient: NDArray[Any]) -> NDArray[Any]:
        """Add `gradient` to the residual, then remove and return the entries to send.

        Returns
        -------
        ndarray, shape (k,)
            A new array; its positions are the same on all ranks.
        """
        if not self.summable:
            raise ConfigError("take() is for plain values; use compress() for quantised ones")
        self._indices, values = self._take(gradient)
        return values

    @on_gpu_of("dense")
    def put(self, values: NDArray[Any], dense: NDArray[Any]) -> None:
        """Set `dense` to `values` at the positions of the last `take`, and to 0 elsewhere."""
        dense[:] = 0
        dense[self._indices] = values

    def positions(self, values: NDArray[Any]) -> NDArray[Any]:
        """Return the positions of this step, the same on all ranks."""
        count = math.ceil(self.density * values.size)
        drawn = topk.random(values.size, count, self.seed, self.steps)
        return array_module(values).asarray(drawn)


class RandomKConfig(SparsifierConfig):
    """Send random entries, the same on all ranks."""

    method: Literal["randomk"] = "randomk"
    density: Density = 0.01  # share of the entries that is sent

    def build(self, training: Training) -> RandomK:
        """Return the compressor of this rank."""
        return RandomK(
            self.density,
            momentum=training.momentum,
            values=self.quantised,
            seed=training.seed,
            rounding_seed=training.rank_seed,
        )
