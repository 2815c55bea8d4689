"""Top-k with a scale for each block, on which ``method="topk"`` of `Averager` builds."""

from collections.abc import Mapping
from typing import Annotated, Any, Literal, Self

from pydantic import Field, model_validator

from paropt_hpc.compress import DENSITY
from paropt_hpc.compress.compressor import CompressConfig, Training
from paropt_hpc.compress.topk import Density, TopK


class ScaledTopK(TopK):
    """Asks `Sparse` for `paropt_hpc.exchange.topk` with scales.

    Attributes
    ----------
    constants : mapping or None
        None if the density and the bits are fixed. Else a closed loop sets them, with these values
        in the place of its defaults.
    """

    constants: Mapping[str, Any] | None = None

    def __init__(self, density: float, **options: Any) -> None:
        super().__init__(density, overshoot=1.0, **options)


class ScaledTopKConfig(CompressConfig):
    """Top-k by nodes with a scale for each block; by default an all-reduce adapts its density."""

    method: Literal["scaled-topk"] = "scaled-topk"
    density: Density = DENSITY  # share of the entries that is sent
    bits: Literal[2, 4, 8] = 2  # of each value that is sent
    warmup_steps: Annotated[int, Field(ge=0)] = 30  # during which the density falls from 1
    # a closed loop sets these three; by default only with all-reduce, and if none of them is given
    adaptive: bool = False

    @model_validator(mode="after")
    def _check_adaptive(self) -> Self:
        for name in ("density", "bits", "warmup_steps") if self.adaptive else ():
            if (value := getattr(self, name)) != type(self).model_fields[name].default:
                raise ValueError(
                    f"compress.{name} = {value} and compress.adaptive exclude each other; set "
                    "compress.adaptive = false to fix the size of the messages"
                )
        return self

    def build(self, training: Training) -> ScaledTopK:
        """Return the compressor of this rank."""
        top_k = ScaledTopK(
            self.density, bits=self.bits, warmup_steps=self.warmup_steps, seed=training.rank_seed
        )
        top_k.constants = {} if self.adaptive else None
        return top_k
