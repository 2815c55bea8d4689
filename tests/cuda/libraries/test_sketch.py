"""The sums by which the noise watch sees all entries: the host's bits, in few launches."""

import cupy
import numpy as np
import pytest

from paropt_hpc.exchange.delta.sampling import Sampler

pytestmark = pytest.mark.cupy


@pytest.mark.parametrize("dtype", ["f4", "f8"])
@pytest.mark.parametrize("sizes", [[70_001], [5, 0, 2049, 128, 17_000, 3, 2400], [9, 9]], ids=str)
def test_a_gpu_gets_the_bits_of_the_host(sizes, dtype):
    vector = np.random.default_rng(0).standard_normal(sum(sizes)).astype(dtype)
    vector *= np.finfo(dtype).tiny * 4  # many are subnormal, which CuPy would flush
    expected = Sampler(sizes).with_folds(vector)
    with cupy.cuda.Stream(non_blocking=True):
        found = Sampler(sizes).with_folds(cupy.asarray(vector))
    assert found.tobytes() == expected.tobytes()
    assert expected[len(expected) // 2 :].any() == (max(sizes) > 9)


def test_the_launches_do_not_depend_on_the_arrays(runtime):
    launches = []
    for count in 1, 12:
        sampler, vector = Sampler([9000] * count), cupy.ones(9000 * count, "f4")
        sampler.with_folds(vector)  # which uploads the tables
        with runtime.counted() as counts:
            sampler.with_folds(vector)
        launches.append(counts.launches)
    assert launches[0] == launches[1] <= 4
