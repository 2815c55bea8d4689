"""Kernels on contiguous arrays, one module per kernel, native code or its NumPy reference.

A kernel runs on one OpenMP thread or on all of them. It uses all from about two million entries,
700,000 encoded indices, or 260,000 entries of a quantized gradient: on fewer, waking threads costs
more than it saves. `topk.select` keeps a workspace of 2k entries and 1 MB per thread.

The following are always single-threaded:

- `scatter_add` with indices that are not strictly ascending, because threads could collide;
- the reductions inside `allreduce` and `neighbor_exchange`, whose segments are too short to split;
- LAMB, and Adam with a NumPy scalar as a hyperparameter, which run in NumPy;
- all kernels in a forked process, where OpenMP would deadlock. Use ``spawn`` to get threads.
"""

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
