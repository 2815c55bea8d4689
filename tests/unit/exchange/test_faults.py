"""What an exchange leaves behind when its messages fail, or its sums could overflow."""

import numpy as np
import pytest
from top_k_ranks import SHAPE, Peer, Ranks

from paropt_hpc.exchange.hierarchical.layout import Nodes

HALVES = [slice(0, 1), slice(1, 2)]


def fail(*_):
    raise TimeoutError("the link is down")


def doubled(vector, _):
    vector += vector


def test_a_node_gets_nan_for_the_share_that_did_not_arrive():
    gathered, nodes = [], Nodes([0, 0, 2, 2], 0)
    with pytest.raises(TimeoutError):
        nodes.average(np.ones(2), HALVES, doubled, fail, lambda one, _: gathered.append(one[0]))
    np.testing.assert_array_equal(gathered, [np.nan])


def test_float16_is_weighted_before_the_sum_of_a_node():
    vector = np.full(2, 60_000, np.float16)
    Nodes([0, 0, 2, 2], 0).average(vector, HALVES, doubled, len, lambda *_: None, may_overflow=True)
    assert vector[0] == 60_000


def test_lost_late_entries_allow_a_checkpoint_but_no_step(monkeypatch, caplog):
    ranks = Ranks(2, start=1)
    for gradients in np.random.default_rng(0).standard_normal((3, 2, *SHAPE)):
        ranks.step(gradients)
    monkeypatch.setattr(Peer, "swap", fail)
    ranks.means[0].exchange_late()
    assert np.isfinite(ranks.means[0].state()["residual"]).all()
    assert "lacks the last Top-k entries: the link is down" in caplog.text
    with pytest.raises(TimeoutError):
        ranks.step(gradients)
