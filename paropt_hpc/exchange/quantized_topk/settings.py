"""What a run of Top-k with quantized values is made of."""

import math
from typing import NamedTuple

from paropt_hpc.compress import TopK
from paropt_hpc.compress._scaled import ScaledTopK
from paropt_hpc.compress.compressor import value_encoder
from paropt_hpc.exchange.quantized_topk.levels import ArrayTuning, Tuning
from paropt_hpc.kernels.quantize import ValueType


class TopKSettings(NamedTuple):
    """The density and the bits of the fixed rule, or the constants of the closed loop."""

    density: float  # after the warm-up; with `tuning`, it only sets the number of shards
    values: ValueType
    bits: int | None  # those of `values`, if a caller has named them; with `tuning`, the most
    warmup_steps: int
    overshoot: float
    seed: int
    has_scales: bool
    tuning: Tuning | None = None
    array_tuning: ArrayTuning | None = None
    first_levels: tuple[float, float] = math.inf, math.inf  # as in `levels_for`
    is_capped: bool = False  # whether the levels stop rising once they cost more than quantization

    @classmethod
    def of(cls, top_k: TopK) -> "TopKSettings":
        """Return those of a compressor, which has checked them and filled in the defaults."""
        values = value_encoder(top_k)
        constants = top_k.constants if isinstance(top_k, ScaledTopK) else None
        return cls(
            density=top_k.density,
            values=ValueType.BFLOAT16 if values.type is None else values.type,  # only by nodes
            bits=top_k.bits,
            warmup_steps=top_k.warmup_steps,
            overshoot=top_k.overshoot,
            seed=int(values.seed),
            has_scales=isinstance(top_k, ScaledTopK),
            tuning=None if constants is None else Tuning(**constants),
            array_tuning=None if constants is None else ArrayTuning(),
        )
