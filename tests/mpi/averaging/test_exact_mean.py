"""The uncompressed mean of a vector or of its pieces."""

import numpy as np
import pytest

from paropt_hpc.averaging.exact_mean import ExactMean
from paropt_hpc.averaging.packing import Packing


@pytest.mark.parametrize("n", [5, 40_000])
def test_some_ranks_may_pass_lists(comm, n):
    arrays = list(vector := np.full((2, n), 2.0 * comm.rank))
    mean = ExactMean(comm, Packing(arrays, ["[0]", "[1]"]), arrays)
    given = arrays if comm.rank % 2 and mean.takes_lists else vector.ravel()
    mean.average(given, given)
    np.testing.assert_allclose(vector, comm.size - 1)
