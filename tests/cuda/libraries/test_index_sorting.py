"""`message.encode` with indices in any order."""

import cupy
import numpy as np
import pytest

from paropt_hpc.kernels import message, topk

pytestmark = pytest.mark.cupy


def test_the_message_is_that_of_the_host():
    random = np.random.default_rng(0)
    x = random.standard_normal(200, np.float32)
    chosen = random.permutation(np.argpartition(abs(x), -30)[-30:])
    encoded = message.encode(cupy.asarray(chosen), cupy.asarray(x[chosen]), x.size)
    assert encoded.get().tobytes() == message.encode(*topk.select(x, 30)[:2], x.size).tobytes()
