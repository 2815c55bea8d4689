"""The linear algebra of subspace iteration, with every sum in a fixed order.

BLAS rounds differently on each processor and number of threads, so ranks cannot use it for state
that they share. All arrays are float32, with matrices in their last two axes. A single matrix goes
to the native kernels. The code here is their reference implementation, and also takes stacks.
"""

import numpy as np

from paropt_hpc.kernels import backend, rng
from paropt_hpc.kernels.arrays import Array

SEGMENT, LANES = 128, 16


def product(first: Array, second: Array) -> Array:
    """Return ``first @ second``: the terms of each segment in order, and then the segments."""
    if first.ndim == 2 and (native := backend.fast_path(first, second)):
        return native.subspace_product(first, second)
    terms, result = first.shape[-1], first[..., :0] @ second[..., :0, :]
    for start in range(0, terms, SEGMENT):
        segment = range(start, min(terms, start + SEGMENT))
        result += sum(first[..., k, None] * second[..., k, None, :] for k in segment)
    return result


def total(x: Array) -> Array:
    """Return the sums of the rows as a column: in interleaved lanes, and these by halves."""
    if x.ndim == 2 and (native := backend.fast_path(x, x)):
        return native.subspace_total(x)
    padded = np.pad(x, [(0, 0)] * (x.ndim - 1) + [(LANES, -x.shape[-1] % LANES)])
    lanes = padded.reshape(*x.shape[:-1], padded.shape[-1] // LANES, LANES).cumsum(-2)[..., -1, :]
    while half := lanes.shape[-1] // 2:
        lanes = lanes[..., :half] + lanes[..., half:]
    return lanes


def orthonormalize(rows: Array) -> tuple[Array, Array]:
    """Return an orthonormal basis, and the distance of each row from the span of those before.

    Householder reflections also bear dependent rows. In float64 no square overflows or vanishes.
    """
    if rows.ndim == 2 and (native := backend.fast_path(rows, rows)):
        return tuple(native.subspace_orthonormalize(rows))
    rest, basis, reflections = rows[None].astype(np.float64), np.zeros((1, *rows.shape)), []
    norms = np.zeros_like(rest[..., :1])
    for k in range(rows.shape[-2]):
        normal, pivot = rest[..., k, None, :], np.s_[..., k : k + 1, k : k + 1]
        normal[..., :k] = 0
        norm = norms[..., k, None, :] = np.sqrt(total(normal * normal))
        basis[pivot] = np.where(rest[pivot] < 0, 1, -1)
        rest[pivot] -= basis[pivot] * norm
        weight = 1 / np.where(norm > 0, norm * abs(rest[pivot]), np.inf)
        rest[..., k + 1 :, :] -= total(rest[..., k + 1 :, :] * normal) * weight * normal
        reflections.append((k, normal, weight))
    for k, normal, weight in reversed(reflections):
        basis[..., k:, :] -= total(basis[..., k:, :] * normal) * weight * normal
    return basis[0].astype(np.float32), norms[0].astype(np.float32)


def random_basis(rank: int, n: int) -> Array:
    """Return the same orthonormal rows on any machine; normal draws would depend on its libm."""
    return orthonormalize(rng.philox(0, "subspace").random((rank, n), np.float32) - 0.5)[0]
