"""Compressors, which turn gradients into messages and back; never imports MPI."""

from typing import TYPE_CHECKING

from paropt_hpc._util.lazy_imports import exports

__all__ = [
    "MIN_ENTRIES",
    "CompressConfig",
    "Compressor",
    "Quantize",
    "RandomK",
    "Sparsifier",
    "SparsifierConfig",
    "Threshold",
    "TopK",
    "Whole",
    "why_whole",
]

# Of scaled Top-k: about the lowest with which SGD on four nodes needs at most 5% more steps.
DENSITY = 0.08

if TYPE_CHECKING:
    from paropt_hpc.compress.compressor import CompressConfig, Compressor
    from paropt_hpc.compress.quantize import Quantize
    from paropt_hpc.compress.random_k import RandomK
    from paropt_hpc.compress.threshold import Threshold
    from paropt_hpc.compress.topk import Sparsifier, SparsifierConfig, TopK
    from paropt_hpc.compress.whole import MIN_ENTRIES, Whole, why_whole
else:
    __getattr__, __dir__ = exports(
        __name__, "compressor", "quantize", "random_k", "threshold", "topk", "whole"
    )
