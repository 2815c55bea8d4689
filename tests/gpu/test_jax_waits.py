"""JAX names no stream in its array interface, yet nothing may read its arrays too early."""

import cupy
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from paropt_hpc import Averager
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.kernels import device, reduce, topk

N = 1 << 20
OFFSETS = iter(range(1000, 1 << 23, 1000))  # so that no earlier result in the memory is right

squared = jax.jit(lambda m: jnp.tanh(jnp.dot(m, m, precision="highest")))
counted = jax.jit(lambda m, offset: jnp.arange(N, dtype="f4") + offset + 0 * m[0, 0])


def slow_count(offset):
    matrix = jnp.full((8192, 8192), 1e-3, "f4")
    for _ in range(6):
        matrix = squared(matrix)
    return counted(matrix, np.float32(offset))


def added(x, out):
    reduce.add(out, x)
    return out.get()


CALLS = {
    "reduce.add": added,
    "topk.select": lambda x, _: device.as_host(topk.select(x, 100).values),
    "allreduce": lambda x, out: SerialCommunicator().allreduce(x, out=out).get(),
    "Averager": lambda x, _: np.asarray(Averager(SerialCommunicator())(x)),
}


@pytest.mark.parametrize("name", CALLS)
def test_an_array_that_is_still_being_computed(name):
    for is_control in True, False:  # the control also loads the kernels, which waits for the GPU
        out, offset = cupy.zeros(N, "f4"), next(OFFSETS)
        cupy.cuda.Device().synchronize()
        x = slow_count(offset)
        if is_control:
            x.block_until_ready()
        assert x.is_ready() == is_control, "JAX has finished too early for this test to tell"
        found = CALLS[name](x, out)
        expected = np.arange(N, dtype="f4")[-found.size :] + offset
        np.testing.assert_array_equal(found, expected, f"{is_control=}")
