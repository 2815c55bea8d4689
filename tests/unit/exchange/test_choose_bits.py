"""The choice of bits follows the link, and the owners' ranges cover a vector."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from top_k_ranks import layout_of

from paropt_hpc.exchange.choose_bits import WHOLE, Costs
from paropt_hpc.exchange.low_rank.schedule import Schedule
from paropt_hpc.exchange.reduce_scatter import ranges_of


def costs(mbit, nodes=4):
    """100 million parameters, a step of a second."""
    return Costs(1.0, 0.6, 0.02, 1e8, 4, nodes, mbit * 1e6 / 8, 1e-4, parts=16)


@pytest.mark.parametrize(
    ("mbit", "bits"),
    [(400_000, WHOLE), (20_000, 8), (1500, 4), (1000, 4), (700, 3), (500, 1), (100, 0.5)],
)
def test_fewer_bits_only_where_they_save_more_than_they_cost(mbit, bits):
    assert costs(mbit).best() == bits


def test_only_bits_that_keep_zeros_and_cost_few_steps_are_harmless():
    assert costs(100).harmless() == [WHOLE, 8, 4]
    assert costs(100)._replace(steps={WHOLE: 1, 4: 1.06, 3: 1.05, 2: 1}).harmless() == [WHOLE, 3]
    assert costs(100).best(costs(100).harmless()) == 4


def test_top_k_is_not_the_best_where_its_own_work_takes_too_long():
    assert costs(100)._replace(top_k_passes=9.0).best() == 3, "and 2 bits never are"


def test_bytes_are_those_of_a_ring():
    assert costs(1).nbytes(WHOLE) == 1.5 * 4e8
    assert costs(1, nodes=2).nbytes(4) == 4.125 / 8 * 1e8
    assert costs(1, nodes=2).nbytes(0.5) == 0.5 / 8 * 1e8


def test_top_k_is_priced_by_its_real_bits_and_uses_the_whole_step():
    wide, vectors = (
        costs(100)._replace(schedules={1: Schedule([layout_of([shape], 1)], 1, 0, overlaps=True)})
        for shape in [(1024, 1024), (1024,)]
    )
    assert vectors.nbytes(1) > costs(100).nbytes(8)
    assert wide.step(1) == pytest.approx(1.5, abs=0.01)
    assert costs(100).step(1) == pytest.approx(1.98, abs=0.01)


def test_periodic_sync_pays_in_steps():
    assert costs(100).periodic_sync() == (1.0, pytest.approx(1.4))


@given(
    n=st.integers(0, 10**5),
    size=st.integers(1, 20),
    unit=st.sampled_from([1, 256]),
    turn=st.integers(0, 40),
)
def test_ranges_are_consecutive_whole_units_of_about_one_length(n, size, unit, turn):
    ranges = ranges_of(n, size, unit, turn)
    assert [one.start for one in ranges] == [0, *(one.stop for one in ranges[:-1])]
    assert (len(ranges), ranges[-1].stop) == (size, n)
    assert all(one.stop % unit == 0 or one.stop == n for one in ranges)
    assert max(one.stop - one.start for one in ranges) <= n / size + 2 * unit


@pytest.mark.parametrize(("share", "bits"), [(0.02, WHOLE), (0.12, WHOLE), (0.14, 4)])
def test_no_lossy_bits_that_send_more_than_skipping_zeros(share, bits):
    sparse = costs(1000)._replace(whole_share=share)
    assert sparse.nbytes(WHOLE) == pytest.approx(share * costs(1000).nbytes(WHOLE))
    assert sparse.best(sparse.harmless()) == bits
