"""The values of a compressor's messages: plain, or quantised with their rounding error."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels import quantize
from paropt_hpc.kernels.device import array_module
from paropt_hpc.kernels.quantize import Quantized, ValueType
from paropt_hpc.kernels.rng import philox

QUANTISED = tuple(kind.name.lower() for kind in ValueType if kind > ValueType.FLOAT64)


class ValueEncoder:
    """Quantises the values of messages, and returns the rounding error.

    `kind` is one of `QUANTISED`, or None for plain values. The `seed` of the random rounding of
    ``qsgd4`` must differ between ranks.

    Attributes
    ----------
    saturated : int
        Number of finite values of the last call beyond the range of a 16-bit type.
    draws : int
        Number of calls so far, part of the seed of the next one.
    drops_zeros : bool
        Whether Top-k leaves out selected zeros, which have no code in 2 bits.
    """

    drops_zeros = False

    def __init__(self, kind: str | None, seed: int = 0) -> None:
        if kind is not None and kind not in QUANTISED:
            names = ", ".join(QUANTISED)
            raise ConfigError(f"values must be one of {names}, or None for plain, got {kind!r}")
        self.type = None if kind is None else quantize.resolve(kind)
        self.seed = seed
        self.saturated = 0
        self.draws = 0

    def start(self, most: int, dtype: np.dtype[Any], xp: Any = np) -> None:
        """Allocate buffers for `most` values; they grow if needed. `xp` is NumPy or CuPy."""
        self.draws = 0
        self._lost = xp.empty(0, np.float32)
        if self.type is None:
            return
        if dtype != np.float32:
            raise ConfigError(
                f"values = {self.type.name.lower()} needs float32 gradients, got {dtype}; leave "
                "values unset, or train in float32"
            )
        self._grow(most)

    def _grow(self, most: int) -> None:
        assert self.type is not None
        xp = array_module(self._lost)
        self._codes = xp.empty(quantize.encoded_bytes(self.type, most), np.uint8)
        self._lost = xp.empty(most, np.float32)

    def step_seed(self) -> int:
        """Return the seed of the next draw, and increment `draws`."""
        self.draws += 1
        if self.type is not ValueType.QSGD4:
            return 0
        return int(philox(self.seed, "quantize", self.draws).bit_generator.random_raw())

    def encode(self, values: NDArray[Any]) -> tuple[Quantized, NDArray[np.float32]]:
        """Return the quantised values, and the error ``values - decoded``.

        Both are views of buffers that the next call overwrites. Only if `kind` is not None.
        """
        assert self.type is not None
        if self._lost.size < values.size:
            self._grow(values.size)
        lost = self._lost[: values.size]
        lost[:] = 0
        sent = quantize.encode(values, self.type, lost, seed=self.step_seed(), out=self._codes)
        self.saturated = sent.saturated
        return sent, lost
