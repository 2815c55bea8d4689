"""Kernels on contiguous arrays, one module per kernel, native code or its NumPy reference."""

from paropt_hpc.kernels import (
    backend,
    few_bits,
    index_codec,
    message,
    quantize,
    reduce,
    rng,
    sgd,
    topk,
)

__all__ = [
    "backend",
    "few_bits",
    "index_codec",
    "message",
    "quantize",
    "reduce",
    "rng",
    "sgd",
    "topk",
]
