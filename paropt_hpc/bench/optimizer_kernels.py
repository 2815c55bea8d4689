"""The fused step of AdamW beside the same step in NumPy."""

from functools import partial

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from paropt_hpc.bench.gradient_kernels import InputCopies, KernelCase
from paropt_hpc.bench.timing import Call
from paropt_hpc.kernels.arrays import Scratch, add_scaled, blocks
from paropt_hpc.kernels.backend import fast_path

Vector = NDArray[np.float32]

_RATE = 0.125
_BETA1 = 0.9
_BETA2 = 0.999
_EPS = 1e-8
_DECAY = 0.1
_CORRECTIONS = 1 - _BETA1, (1 - _BETA2) ** 0.5  # of the bias, as in the first step


def _in_numpy(
    params: Vector, gradient: Vector, first: Vector, second: Vector, *, scratch: Scratch
) -> None:
    """Take the step in place, in blocks that stay in the cache."""
    for part in blocks(gradient):
        block, mean, square = gradient[part], first[part], second[part]
        work = scratch.like(block)
        mean *= _BETA1
        mean += np.multiply(block, 1 - _BETA1, out=work)
        np.multiply(block, block, out=work)
        work *= 1 - _BETA2
        square *= _BETA2
        square += work
        np.sqrt(square, out=work)
        work /= _CORRECTIONS[1]
        work += _EPS
        np.divide(mean, work, out=block)
        block /= _CORRECTIONS[0]
    add_scaled(gradient, params, _DECAY, scratch)
    gradient *= _RATE
    params -= gradient


def _adamw(n: int, rng: Generator) -> KernelCase:
    copies = InputCopies(*rng.random((2, n), np.float32))
    own, theirs = ([*side, *np.zeros((2, n), np.float32)] for side in (copies.ours, copies.theirs))
    fused: Call
    if native := fast_path(own[0], own[1]):
        numbers = _RATE, _BETA1, _BETA2, *_CORRECTIONS, _EPS, _DECAY
        fused = partial(native.try_adam_step, *own, *numbers, True)
    else:
        fused = partial(_in_numpy, *own, scratch=Scratch())
    baselines: dict[str, Call] = {"NumPy in place": partial(_in_numpy, *theirs, scratch=Scratch())}
    agree = partial(np.array_equal, own[0], theirs[0])
    return KernelCase("AdamW", n, {"fused": fused}, baselines, agree, copies.rewrite)


CASES = (_adamw,)
