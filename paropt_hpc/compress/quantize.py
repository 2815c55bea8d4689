"""Quantisation of whole gradients with error feedback.

Every entry is sent, in 1 to 16 bits. The rounding error stays in the residual and is added to the
next gradient.
"""

from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.compress.compressor import Compressor, LossyConfig, Training
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels import message, quantize


class Quantize(Compressor):
    r"""Send every entry in fewer bits.

    Parameters
    ----------
    values : {"float16", "bfloat16", "int8", "qsgd4", "sign", "two_bit"}
        The type of the values that are sent: 16, 16, 8, 4, 1 or 2 bits, and for the last four a
        scale of 32 bits per 256 entries; see `paropt_hpc.kernels.quantize.ValueType`.
    seed : int
        Of the random rounding of ``qsgd4``; must differ between ranks, so that their errors are
        independent.

    Attributes
    ----------
    residual : ndarray, shape (n,), float32
        Accumulated rounding error; zero after `start`.
    nonfinite : int
        Number of NaN and infinite entries of gradient + residual in the last `compress`.
    saturated : int
        Number of finite ones beyond the range of float16 or bfloat16; the excess stays in the
        residual.

    Notes
    -----
    Per step ``residual_after == (residual_before + gradient) - decoded`` holds in every entry, bit
    for bit in float32 arithmetic, with each operation rounded once. For ``float16`` and
    ``bfloat16`` the subtraction is exact unless an entry saturates, so that the message and the new
    residual add up to residual + gradient. An entry that is not finite arrives as NaN or infinity,
    with all 256 entries that share its scale; the residual keeps the finite ones of these, and 0
    for the others [1]_.

    References
    ----------
    .. [1] S. P. Karimireddy et al., "Error feedback fixes SignSGD and other gradient compression
       schemes", ICML 2019, algorithm 2.
    """

    @whole_numbers
    def __init__(self, values: str, *, seed: int = 0) -> None:
        super().__init__(values, seed)
        if self._values.type is None:
            raise ConfigError("values must name a quantised type, got None; for instance int8")
        self._type = self._values.type
        self.saturated = 0

    @property
    def value_type(self) -> quantize.ValueType:
        """The type of the values that are sent."""
        return self._type

    def next_seed(self) -> int:
        """Return the seed of a step's random rounding, for a caller that encodes by itself."""
        return self._values.step_seed()

    @whole_numbers
    def start(self, n: int, dtype: np.dtype[Any], xp: Any = np) -> None:
        """Allocate buffers for gradients of `n` float32 entries; clear the residual."""
        self._values.start(0, np.dtype(dtype), xp)
        self.residual = xp.zeros(n, dtype)
        self._encoded = xp.empty(message.max_bytes(n, n, self._type), np.uint8)

    def compress(self, gradient: NDArray[np.float32]) -> NDArray[np.uint8]:
        """Add `gradient` to the residual, encode the sum, and keep the rounding error.

        The gradient is float32; otherwise see `Compressor.compress`.
        """
        return self._encode(gradient, self.residual)

    def encode(self, vector: NDArray[np.float32]) -> NDArray[np.uint8]:
        """Encode a vector without using or changing the residual; see `Compressor.encode`."""
        return self._encode(vector, None)

    def _encode(
        self, vector: NDArray[np.float32], residual: NDArray[np.float32] | None
    ) -> NDArray[np.uint8]:
        # Encode directly into the message.
        out = self._encoded[message.HEADER_BYTES :]
        seed = self._values.step_seed()
        sent = quantize.encode(vector, self._type, residual, seed=seed, out=out)
        self.saturated, self.nonfinite = sent.saturated, sent.nonfinite
        return message.encode(None, sent, vector.size, out=self._encoded)


class QuantizeConfig(LossyConfig):
    """Send all entries, in fewer bits."""

    method: Literal["quantize"] = "quantize"
    # type of the values that are sent
    values: Literal["float16", "bfloat16", "int8", "qsgd4", "sign", "two_bit"]

    def build(self, training: Training) -> Quantize:
        """Return the compressor of this rank."""
        return Quantize(self.values, seed=training.rank_seed)
