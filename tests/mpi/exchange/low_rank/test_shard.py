"""With `clip_norm`, the rest of a spike does not arrive at its full size below 2 bits."""

import numpy as np
import pytest

from paropt_hpc.exchange import FewBits
from paropt_hpc.train import AllReduce, Replica

pytestmark = pytest.mark.mpi(min_size=2)


def test_later_steps_are_not_clipped_also_after_resuming(comm):
    first, second = (
        Replica(AllReduce(comm, None, FewBits(comm, 1, start_steps=2), clip_norm=200), [weights])
        for weights in np.zeros((2, 96, 96), "f4")
    )
    gradients = np.random.default_rng(comm.rank).standard_normal((12, 96, 96), "f4")
    gradients[6:8] *= 600
    for one in gradients[:7]:
        first.step([one])
    second.load_state_dict(first.state_dict())
    for one, copy in zip(gradients[7:], gradients[7:].copy(), strict=True):
        first.step([one])
        second.step([copy])
        np.testing.assert_array_equal(one, copy)
    assert np.linalg.norm(gradients[-1]) < 150
