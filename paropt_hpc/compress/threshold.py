"""Sparsification by a fixed threshold, with error feedback."""

from typing import Any, Literal

from numpy.typing import NDArray

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.compress.compressor import Training
from paropt_hpc.compress.topk import Sparsifier, SparsifierConfig
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels import topk
from paropt_hpc.kernels.topk import Selection
from paropt_hpc.settings import NotNegative


class Threshold(Sparsifier):
    """Send all entries of residual + gradient whose magnitude reaches a threshold.

    Their number varies from step to step, between none and all. Among the sparsifiers that send
    the same number of entries over a whole run, this one has the smallest total residual [1]_. The
    threshold depends on the scale of the model's gradients, so there is no default.

    Parameters
    ----------
    threshold : float
        At least 0; 0 sends everything.
    momentum : float
        Momentum correction and momentum factor masking; see `Sparsifier`.
    values : {"float16", "bfloat16", "int8", "qsgd4", "sign", "two_bit"}, optional
        Quantize the values that are sent; see `Sparsifier`. Default: no quantization.
    seed : int
        The seed of the random rounding of ``qsgd4``; must differ between ranks.

    Attributes
    ----------
    residual, nonfinite, saturated
        As in `TopK`.

    Notes
    -----
    The equations of `TopK` hold. Without quantisation every entry of the residual is below the
    threshold.

    References
    ----------
    .. [1] A. Sahu et al., "Rethinking gradient sparsification as total error minimization",
       NeurIPS 2021, section 4.
    """

    @whole_numbers
    def __init__(
        self, threshold: float, *, momentum: float = 0.0, values: str | None = None, seed: int = 0
    ) -> None:
        super().__init__(momentum, values, seed)
        if not 0.0 <= threshold < float("inf"):
            raise ConfigError(f"threshold must be at least 0 and finite, got {threshold}")
        self.threshold = threshold

    def pick(self, vector: NDArray[Any], residual: NDArray[Any] | None) -> Selection:
        """Select the entries that reach the threshold; see `Sparsifier.pick`."""
        return topk.threshold(vector, self.threshold, residual)


class ThresholdConfig(SparsifierConfig):
    """Send the entries whose magnitude reaches a threshold."""

    method: Literal["threshold"] = "threshold"
    threshold: NotNegative  # smallest magnitude that is sent

    def build(self, training: Training) -> Threshold:
        """Return the compressor of this rank."""
        return Threshold(
            self.threshold,
            momentum=training.momentum,
            values=self.quantised,
            seed=training.rank_seed,
        )
