"""Telling a failing rank from failing points."""

import numpy as np
import pytest

from paropt_hpc.metaheuristics.failing_ranks import FailingRanks


def test_a_node_is_named_long_before_it_is_excluded(caplog):
    ranks = FailingRanks(20)
    generation = [(rank, rank // 128 != 1) for rank in range(2048)]
    for _ in range(19):
        ranks.add(generation)
    assert (ranks.excluded, caplog.text.count("rank 128-255 ")) == (set(), 1)
    ranks.add(generation)
    assert ranks.excluded == {*range(128, 256)}


@pytest.mark.parametrize("rate", [0.1, 0.5, 0.95, 1])
def test_failing_points_blame_no_rank(rate, caplog):
    ranks = FailingRanks(20)
    for succeeded in np.random.default_rng(0).random((200, 64)) > rate:
        ranks.add(enumerate(succeeded))
    assert (ranks.excluded, caplog.text) == (set(), "")


def test_the_last_rank_stays():
    ranks = FailingRanks(2)
    for result in [(0, False), (0, False), (1, True), (1, False), (0, True), (1, False)]:
        ranks.add([result])
    assert ranks.excluded == {0}
