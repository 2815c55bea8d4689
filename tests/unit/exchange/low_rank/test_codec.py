"""Damaged messages of the low-rank method."""

import contextlib

import numpy as np
from hypothesis import given
from hypothesis import strategies as st
from top_k_ranks import layout_of

from paropt_hpc.errors import CollectiveMismatch, MessageError
from paropt_hpc.exchange.low_rank.numpy_backend import Operations
from paropt_hpc.exchange.low_rank.reducer import LowRankChunk, Mirror
from paropt_hpc.exchange.low_rank.schedule import Schedule


@given(st.integers(0, 2**32), st.integers(0, 6), st.booleans())
def test_any_bytes_decode_or_are_refused(seed, changes, starts):
    rng = np.random.default_rng(seed)

    class Hostile(Mirror):
        def swap(self, outgoing, incoming):
            super().swap(outgoing, incoming)
            incoming[1][rng.integers(0, len(incoming[1]), changes)] = rng.integers(0, 256, changes)

    layout = layout_of([(40, 110), (9,)], 1)
    mean = LowRankChunk(Hostile(), Operations(), layout)
    schedule = Schedule([layout], 1, 3 * starts)
    schedule.is_late = True
    with contextlib.suppress(*((MessageError, CollectiveMismatch) if changes else ())):
        for step in 1, 2, 3:
            gradient = rng.standard_normal(4409, np.float32)
            mean.average([gradient], schedule.step(step))
    assert all(np.isfinite(one).all() for one in mean.state().values())
