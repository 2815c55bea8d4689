"""Kernels on contiguous arrays, one module per kernel, native code or its NumPy reference.

They take arrays of NumPy, arrays on a GPU, and tensors of PyTorch on either device, and return new
arrays of the same library. Only `message.encode` returns NumPy's bytes for plain values on the CPU.

An array of a wrong dtype raises TypeError. One that is strided, misaligned, read-only, of a wrong
length, or overlaps another raises ValueError. Nothing has been written then.

A kernel runs on one OpenMP thread or on all of them. It uses all from about two million entries,
700,000 encoded indices, or 260,000 entries of a quantized gradient: on fewer, waking threads costs
more than it saves. `topk.select` keeps a workspace of 2k entries and 1 MB per thread.

The following are always single-threaded:

- `scatter_add` with indices that are not strictly ascending, because threads could collide;
- LAMB, and Adam with a NumPy scalar as a hyperparameter, which run in NumPy;
- all kernels in a forked process, where OpenMP would deadlock. Use ``spawn`` to get threads.

A forked child can still run its own OpenMP loops, since a fork first ends the team of threads that
the kernels have used. That needs the runtime of GCC 9 or newer, and resets the ``threadprivate``
variables of the team's workers. `paropt_hpc.comm.Communicator` says when collectives use threads.
"""

from typing import TYPE_CHECKING

from paropt_hpc._util.lazy_imports import exports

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

if TYPE_CHECKING:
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
else:
    __getattr__, __dir__ = exports(__name__, *__all__, "device", "memory")
